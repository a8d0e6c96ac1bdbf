"""This package has the parts that a node needs only when it runs in a Kubernetes pod.

It imports :mod:`weftnet.control`, and that package never imports this one.
"""
