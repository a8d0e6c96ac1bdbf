"""The tests of Weftnet. Most directories are named after the package that they test."""
