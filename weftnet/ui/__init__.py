"""The page at ``/ui`` and its picture of the network: pure functions from records to markup."""
