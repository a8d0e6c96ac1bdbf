"""A benchmark of the pause in a host's traffic when its options change or Weftnet is upgraded."""
