"""Tests of the Debian package and its services, on minimal Debian hosts that boot systemd."""
