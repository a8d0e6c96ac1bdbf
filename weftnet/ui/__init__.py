"""The web UI at ``/ui`` and its picture of the network, as pure functions that produce markup."""
