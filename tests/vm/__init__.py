"""The suite ``vm``: tests of nodes on Debian's stock kernel, with the drivers of real NICs."""
