"""Key exchange and encryption for the traffic between nodes. No module here uses sockets.

``handshake`` derives the session key of a connection from the password. ``host_key`` and ``tls``
authenticate hosts by their own key pairs instead. ``tcp`` encrypts the messages of a mesh
connection. ``ciphers`` and ``sealed`` do the same for UDP datagrams, and ``esp`` derives the IPsec
keys for VXLAN. ``renewal`` replaces keys periodically.

As in NaCl, to *seal* means to encrypt and authenticate, and to *open* means to verify and decrypt.
"""
