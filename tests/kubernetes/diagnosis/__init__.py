"""The suite that plants causes of slowness, and checks that the commands of an operator name them."""
