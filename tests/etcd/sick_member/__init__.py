"""What clients with three endpoints experience beside a member in a bad state."""
