"""wireguard-go and Nebula, which people would pick instead of an encrypted Weftnet."""
