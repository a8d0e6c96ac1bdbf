"""Tests of the Helm chart's values, with the real helm. tests/kubernetes installs the chart."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.helm import CHART, HELM, needs_helm, render, template
from tests.releases import PREVIOUS, require
from tests.tree import GIT, ROOT
from weftnet.cli.commands.kube import launch_arguments
from weftnet.cni.install import parse_plugins

pytestmark = [needs_helm, pytest.mark.slow]

RESERVE = {"update": {"reserve": True}}


def pod_of(objects: dict[str, Any], name: str = "weave-net") -> dict[str, Any]:
    return objects[f"DaemonSet/{name}"]["spec"]["template"]["spec"]


def variables(container: dict[str, Any]) -> dict[str, str]:
    return {each["name"]: each["value"] for each in container["env"] if "value" in each}


def test_the_plain_manifests_are_made_from_the_chart(tmp_path: Path) -> None:
    subprocess.run([ROOT / "tools/manifests.sh", tmp_path], check=True)
    made = list(tmp_path.iterdir())
    assert made
    for path in made:
        kept = ROOT / "deploy/kubernetes" / path.name
        assert kept.read_text() == path.read_text(), "run tools/manifests.sh"


def test_helm_finds_no_fault() -> None:
    subprocess.run([HELM, "lint", "--strict", CHART], check=True, capture_output=True)


def test_values_reach_the_node() -> None:
    plugins = [{"type": "bandwidth", "capabilities": {"bandwidth": True}}]
    values = {"range": "10.48.0.0/12", "mtu": 1410, "cni": {"extraPlugins": plugins}}
    pod = pod_of(render(values | {"env": {"CONN_LIMIT": 30, "EXTRA_ARGS": "--nickname '$(A)'"}}))
    given = variables(pod["containers"][0])
    assert {"--ipalloc-range=10.48.0.0/12", "--conn-limit=30"} <= set(launch_arguments(given))
    assert given["WEAVE_MTU"] == "1410"
    assert given["EXTRA_ARGS"] == "--nickname '$$(A)'", "the kubelet makes $ of $$"
    assert list(parse_plugins(given["CNI_EXTRA_PLUGINS"], "")) == plugins
    assert variables(pod["initContainers"][0]).items() <= given.items()


@pytest.mark.parametrize(
    ("value", "option"),
    [("audit", "audit"), ("ownNode", "own-node"), ("endConnections", "end-connections")],
)
def test_a_setting_of_network_policy_reaches_the_node(value: str, option: str) -> None:
    given = variables(pod_of(render({"policy": {value: True}}))["containers"][0])
    assert set(launch_arguments(given)) - set(launch_arguments({})) == {f"--policy-{option}"}


def test_the_flow_cache_can_be_turned_off() -> None:
    given = variables(pod_of(render({"flowCache": False}))["containers"][0])
    assert given["WEFT_NO_FLOW_CACHE"] == "1"
    assert "WEFT_NO_FLOW_CACHE" not in variables(pod_of(render({}))["containers"][0])


def test_the_values_for_ipv6_reach_both_containers() -> None:
    values = {"range6": "fd00:32::/56", "ipFamilies": "ipv6", "metrics": {"port": 9000}}
    pod = pod_of(render(values | {"policy": {"resolvers": ["fd00::53"]}}))
    for container in (pod["initContainers"][0], pod["containers"][0]):
        assert set(launch_arguments(variables(container))) >= {
            *("--ipalloc-range6=fd00:32::/56", "--ip-families=ipv6"),
            *("--metrics-addr=[::]:9000", "--policy-resolvers=fd00::53"),
        }


def test_further_resolvers_reach_the_node() -> None:
    values = {"policy": {"resolvers": ["192.0.2.53", "169.254.25.10"]}}
    given = variables(pod_of(render(values))["containers"][0])
    assert "--policy-resolvers=192.0.2.53,169.254.25.10" in launch_arguments(given)


def test_by_default_the_configmap_of_settings_decides() -> None:
    given = variables(pod_of(render({}))["containers"][0])
    assert not given.keys() & {"IPALLOC_RANGE", "WEAVE_MTU", "WEAVE_METRICS_ADDR", "ALLOWED_PEERS"}


def test_encryption_is_turned_off_only_on_request() -> None:
    variable = json.dumps({"name": "WEFT_NO_PASSWORD", "value": "1"})
    assert variable in json.dumps(render({"encryption": {"disabled": True}}))
    assert variable not in json.dumps(render({}))


def test_a_password_is_only_in_the_secret_and_pods_wait_for_it() -> None:
    password = 'a "new": password\n'
    objects = render({"encryption": {"password": password, "oldPassword": "the old one"}})
    data = objects.pop("Secret/weave-passwd")["data"]
    assert {key: base64.b64decode(value).decode() for key, value in data.items()} == {
        "weave-passwd": password,
        "weave-passwd-old": "the old one",
    }
    assert data["weave-passwd"] not in json.dumps(objects)
    own = render({"encryption": {"existingSecret": "own"}})
    for each, name in ((objects, "weave-passwd"), (own, "own")):
        (secret,) = (one["secret"] for one in pod_of(each)["volumes"] if "secret" in one)
        assert (secret["secretName"], secret["optional"]) == (name, False)


def test_a_new_password_replaces_no_pod_and_its_secret_is_kept() -> None:
    first, second = (render({"encryption": {"password": each}}) for each in ("one", "two"))
    assert first["DaemonSet/weave-net"] == second["DaemonSet/weave-net"]
    assert "revision" not in json.dumps(
        first["DaemonSet/weave-net"]["spec"]["template"]["metadata"]
    )
    notes = first["Secret/weave-passwd"]["metadata"]["annotations"]
    assert notes["helm.sh/resource-policy"] == "keep"


def test_the_keys_of_outside_hosts_outlive_the_release() -> None:
    keys = render({})["ConfigMap/weave-net-host-keys"]
    assert keys["metadata"]["annotations"]["helm.sh/resource-policy"] == "keep"


def nulls(values: Any, depth: int) -> Any:
    """Return the values with null for everything at a depth, except where null means none."""
    if not (depth and isinstance(values, dict)):
        return None
    removable = ("nodeSelector", "tolerations", "machineId")
    return {key: nulls(each, depth - 1) for key, each in values.items() if key not in removable}


@pytest.mark.parametrize("depth", [1, 2, 3])
def test_an_empty_value_has_its_default_also_in_a_dependency(depth: int, tmp_path: Path) -> None:
    values = nulls(yaml.safe_load((CHART / "values.yaml").read_text()), depth)
    shutil.copytree(CHART, tmp_path / "charts/weftnet")
    dependency = {"name": "weftnet", "version": ">=0.0.0-0", "condition": "weftnet.enabled"}
    parent = {"apiVersion": "v2", "name": "all", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(json.dumps(parent))
    nested = {"weftnet": values | {"enabled": True}, "global": {"site": "a"}}
    assert render(values) == render(nested, chart=tmp_path) == render({})


def test_the_values_of_the_preceding_release_can_be_reused(tmp_path: Path) -> None:
    """With --reuse-values, Helm puts them in the place of the chart's defaults."""
    require(PREVIOUS)
    old = subprocess.check_output([*GIT, "show", f"{PREVIOUS}:deploy/helm/weftnet/values.yaml"])
    (shutil.copytree(CHART, tmp_path / "chart") / "values.yaml").write_bytes(old)
    assert render({}, chart=tmp_path / "chart") == render({})


def test_numbers_and_booleans_become_their_text() -> None:
    given = {"A": 1000000, "B": False, "C": 0, "D": "", "E": None}
    texts = {"A": "1000000", "B": "false", "C": "0", "D": ""}
    maps = ("env", "commonLabels", "podAnnotations", "daemonSetAnnotations", "nodeSelector")
    objects = render(dict.fromkeys(maps, given) | {"image": {"tag": 20260101}} | RESERVE)
    daemon_set, pod = objects["DaemonSet/weave-net"], pod_of(objects)
    found = [each["metadata"]["labels"] for each in objects.values()]
    found += [
        each["metadata"]["annotations"] for each in (daemon_set, daemon_set["spec"]["template"])
    ]
    for each in (*found, pod["nodeSelector"], variables(pod["containers"][0])):
        assert {key: each[key] for key in given if key in each} == texts
    assert pod["containers"][0]["image"].endswith(":20260101")


@pytest.mark.parametrize(
    ("update", "expected"),
    [
        ({}, ["10%", 0]),
        ({"maxSurge": 3}, [3, 0]),
        ({"strategy": "replace", "maxUnavailable": "5%"}, [0, "5%"]),
    ],
)
def test_the_pace_of_an_update(update: dict[str, Any], expected: list[object]) -> None:
    strategy = render({"update": update})["DaemonSet/weave-net"]["spec"]["updateStrategy"]
    assert list(strategy["rollingUpdate"].values()) == expected


def test_the_placeholder_requests_what_the_pod_does() -> None:
    first, second = ({"requests": {"cpu": cpu}} for cpu in ("100m", "10m"))
    common = {"imagePullSecrets": [{"name": "pull"}], "tolerations": [{"key": "only"}]}
    common |= {"affinity": {"nodeAffinity": {}}}
    objects = render({"resources": first, "spareResources": second, **common, **RESERVE})
    for pod in (pod_of(objects), pod_of(objects, "weave-net-reserve")):
        assert [each["resources"] for each in pod["containers"]] == [first, second]
        assert common.items() <= pod.items()


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({}, {"requests": {"cpu": "100m"}}),
        ({"requests": {"cpu": None}, "limits": {"cpu": None}}, {"requests": {"cpu": "100m"}}),
        ({"requests": {"memory": "1Gi"}}, {"requests": {"cpu": "100m", "memory": "1Gi"}}),
        ({"limits": {"memory": "1Gi"}}, {"requests": {"cpu": "100m"}, "limits": {"memory": "1Gi"}}),
        ({"requests": {"cpu": 1}}, {"requests": {"cpu": 1}}),
        ({"requests": {"cpu": 0}}, {"requests": {"cpu": 0}}),
        # Kubernetes requests the limit, and refuses a request above it
        ({"limits": {"cpu": "50m"}}, {"limits": {"cpu": "50m"}}),
    ],
    ids=str,
)
def test_the_pod_requests_cpu_unless_the_user_decides(
    given: dict[str, Any], expected: dict[str, Any]
) -> None:
    objects = render({"resources": given} | RESERVE)
    pod, placeholder = pod_of(objects), pod_of(objects, "weave-net-reserve")
    for container in (pod["initContainers"][0], pod["containers"][0], *placeholder["containers"]):
        assert {key: each for key, each in container["resources"].items() if each} == expected


@pytest.mark.parametrize(
    "update",
    [{"strategy": "replace", "reserve": True}, {"strategy": "onDelete", "reserve": True}, {}],
    ids=str,
)
def test_without_a_placeholder_nothing_waits_for_one(update: dict[str, Any]) -> None:
    objects = render({"update": update})
    assert "DaemonSet/weave-net-reserve" not in objects
    assert "topologySpreadConstraints" not in pod_of(objects)


@pytest.mark.parametrize("platform", ["k3s", "rke2", "microk8s", "talos", "gke"])
def test_the_node_finds_the_directories_of_a_platform(platform: str) -> None:
    pod = pod_of(render({}, f"--values={CHART}/platforms/{platform}.yaml"))
    hosts = {each["name"]: each.get("hostPath", {}).get("path") for each in pod["volumes"]}
    init, node = pod["initContainers"][0], pod["containers"][0]
    given = variables(node)
    mounts = {each["mountPath"]: hosts[each["name"]] for each in node["volumeMounts"]}
    for variable, usual in (("PLUGIN", "/opt/cni/bin"), ("CONFIG", "/etc/cni/net.d")):
        path = given.get(f"WEAVE_CNI_{variable}_DIR", usual)
        assert mounts[path] == mounts[f"/host{path}"] == path
    if socket := given.get("CONTAINER_RUNTIME_ENDPOINT"):
        assert f"/host{Path(socket.removeprefix('unix://')).parent}" in mounts
    assert {each["name"] for each in init["volumeMounts"]} <= hosts.keys()
    assert ("SYS_MODULE" in init["securityContext"]["capabilities"]["add"]) == (platform != "talos")


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"rnage": "10.0.0.0/8"}, "rnage"),
        ({"range": "10.32.0.0"}, "range"),
        ({"range": "10.320.0.0/12"}, "range"),
        ({"range6": "fd00:32::/112"}, "range6"),
        ({"range6": "10.32.0.0/12"}, "range6"),
        ({"ipFamilies": "dual"}, "ipFamilies"),
        ({"ipFamilies": "ipv6"}, "range6"),
        ({"mtu": 100}, "mtu"),
        ({"policy": {"resolvers": ["dns.example"]}}, "resolvers"),
        ({"policy": {"audit": "false"}}, "audit"),
        ({"cni": {"binDir": "opt/cni"}}, "binDir"),
        ({"encryption": {"password": 1234}}, "password"),
        ({"encryption": {"password": "new", "disabled": True}}, "disabled"),
        ({"encryption": {"oldPassword": "old"}}, "oldPassword"),
        ({"encryption": {"password": "new", "existingSecret": "own"}}, "existingSecret"),
        ({"update": {"strategy": "fast"}}, "strategy"),
        ({"update": {"maxSurge": 0}}, "maxSurge"),
        ({"update": {"maxSurge": "101%"}}, "maxSurge"),
    ],
)
def test_a_wrong_value_is_refused_by_its_name(values: dict[str, Any], named: str) -> None:
    done = template(values)
    assert done.returncode
    assert named in done.stderr
