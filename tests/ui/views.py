"""Builder of a network's view in the form that the web UI's drawing functions take."""

from __future__ import annotations

from tests.ui.network import SimulatedMeshView
from weftnet.api.views.overview import counts, overview
from weftnet.ui.meter import Meter
from weftnet.ui.overview import Overview


def seen(network: SimulatedMeshView, chosen: str = "") -> Overview:
    """Return what two looks a second apart show, without containers."""
    meter = Meter()
    for second in (0.0, 1.0):
        network.seconds = second
        view = network.view()
        traffic = meter.read(counts(view, (), {}), second)
    return overview(view, (), traffic, chosen)
