"""Tests of who can inject frames, and where frames go, on the sleeve and on the fast path."""
