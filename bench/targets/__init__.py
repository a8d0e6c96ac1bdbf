"""The main figures of ``summary.json``: what each means, and its targets.

``python -m bench`` compares each figure with the value that is required, and with the goal. The
figures of a table are published in the order in which they stand here.
"""

from bench.targets import containers, datapath, kubernetes, nodes

GOALS = (*datapath.GOALS, *nodes.GOALS, *containers.GOALS, *kubernetes.GOALS)
