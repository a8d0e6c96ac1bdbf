"""The checks of ``weft doctor``, each with a remedy."""
