"""Tests of weftnet/control/."""
