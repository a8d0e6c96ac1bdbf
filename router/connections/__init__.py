"""The UDP side of the connections to neighbours: heartbeats, key renewal and path MTU discovery."""
