"""The suite ``versions``: tests with the oldest and newest supported nft, Python and Docker."""
