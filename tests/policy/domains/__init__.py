"""Tests of the policy rules that allow egress by domain name."""
