"""The data path on underlays that refuse offloads, on this kernel and on that of Debian."""
