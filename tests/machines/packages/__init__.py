"""The archive, the image, the wheel and the .debs."""
