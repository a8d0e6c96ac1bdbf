"""The main figures of ``summary.json``: what each figure means, and its target values.

``python -m bench`` compares each figure with two targets: the required value and the goal. A
published table lists its figures in the order in which they are defined here.
"""

from bench.targets import containers, datapath, kubernetes, nodes

GOALS = (*datapath.GOALS, *nodes.GOALS, *containers.GOALS, *kubernetes.GOALS)
