"""Tests of how Docker's descriptions and events decide whether a container is ready."""

from __future__ import annotations

import pytest

from weftnet.containers.runtimes.description import read_description
from weftnet.containers.runtimes.events import Event
from weftnet.containers.runtimes.readiness import DockerReadiness


def described(stop_signal=None, **state):
    config = {"StopSignal": stop_signal}
    return read_description({"Id": "c", "Config": config, "State": {"Running": True, **state}})


def event(action, **attributes):
    return Event("container", action, "c", attributes)


@pytest.mark.parametrize(
    ("state", "is_ready"),
    [
        ({}, True),
        ({"Health": None}, True),
        ({"Health": {"Status": "healthy"}}, True),
        ({"Health": {"Status": "starting"}}, False),
        ({"Health": {"Status": "unhealthy"}}, False),
        ({"Paused": True}, False),
    ],
)
def test_a_description(state, is_ready):
    assert DockerReadiness().describe(described(**state)) is is_ready


@pytest.mark.parametrize(
    ("name", "number"),
    [(None, 15), ("SIGQUIT", 3), ("winch", 28), ("10", 10), ("SIGRTMIN+3", 37), ("RTMAX-1", 63)],
)
def test_only_the_stop_signal_ends_a_containers_service(name, number):
    readiness = DockerReadiness()
    readiness.describe(described(name))
    assert readiness.handle_event(event("kill", signal="1"))
    assert readiness.handle_event(event("kill", signal=str(number))) is False
    assert readiness.handle_event(event("health_status: healthy")) is False
    assert not readiness.describe(described(name))
    assert readiness.handle_event(event("die")) is False
    assert readiness.handle_event(event("unpause")) is None
    assert readiness.describe(described(name))


def test_a_container_is_ready_when_it_is_both_healthy_and_not_paused():
    readiness = DockerReadiness()
    readiness.describe(described(Health={"Status": "starting"}))
    actions = ("pause", "health_status: healthy", "unpause", "health_status: unhealthy")
    assert [readiness.handle_event(event(each)) for each in actions] == [False, False, True, False]
