"""The tiers behind make check, make test and make test-all, and the program that runs them."""
