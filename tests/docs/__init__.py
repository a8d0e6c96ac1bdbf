"""Tests of the manual, and the reader of its examples."""
