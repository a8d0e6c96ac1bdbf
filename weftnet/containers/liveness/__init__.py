"""Whether a container lives: the sources that know, and the watches that act on them."""
