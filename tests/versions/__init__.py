"""Both ends of the supported ranges of nft, Python and Docker: make test-versions."""
