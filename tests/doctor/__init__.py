"""Tests of weftnet/doctor/."""
