"""Tests of the lab, and the parts of the lab that only tests and benchmarks use."""
