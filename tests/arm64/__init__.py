"""What holds only for the wheel for arm64. make test-arm64 runs it under qemu-user."""
