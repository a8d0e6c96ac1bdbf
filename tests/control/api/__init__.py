"""Tests of weftnet/control/api/."""
