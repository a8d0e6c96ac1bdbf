"""Tests with real container runtimes on lab hosts, and our plugins installed as a user would."""
