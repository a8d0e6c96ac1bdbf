"""What control and router agree on: the control link, counters, warnings and shared constants."""
