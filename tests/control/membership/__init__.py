"""Tests of weftnet/control/membership/."""
