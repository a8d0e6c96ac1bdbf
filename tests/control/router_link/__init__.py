"""Tests of weftnet/control/router_link/."""
