"""A benchmark of a pod's start, with Weftnet's CNI plugins and with the reference plugins."""
