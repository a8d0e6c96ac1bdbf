"""Random projects on one host with bridges, and on two hosts with our driver."""
