"""Implements the *proofs*: those checks of ``weft doctor`` that the running node carries out.

A proof does not only read configuration. It tries the real thing, for example by sending packets or
by writing to the state file.
"""
