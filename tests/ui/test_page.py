"""Tests of the web UI in a real browser, with a real API and networks of 3, 30 and 300 hosts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.ui.browser import Browser, missing
from tests.ui.conftest import WebUiServer
from tests.ui.network import SimulatedMeshView, container, name_of
from weftnet.ipam.address import Cidr

pytestmark = [
    pytest.mark.skipif(bool(missing()), reason=f"needs the Debian packages {missing()}"),
    pytest.mark.timeout(240),
    pytest.mark.slow,
]
Serve = Callable[[SimulatedMeshView], WebUiServer]

#: Texts whose contrast with what is behind them is lower than WCAG's 4.5 to 1, with the contrast.
_FAINT_TEXTS = """
const rgb = (text) => (text.match(/[\\d.]+/g) ?? []).map(Number);
const light = (color) => {
  const [r, g, b] = color.map((one) => {
    const part = one / 255;
    return part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
  });
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const behind = (element) => {
  for (let each = element; each; each = each.parentElement) {
    const color = rgb(getComputedStyle(each).backgroundColor);
    if (color.length === 3) return color;
  }
  return [255, 255, 255];
};
const found = [];
for (const element of document.querySelectorAll("body *")) {
  const own = [...element.childNodes].some((each) => each.nodeType === 3 && each.data.trim());
  const box = element.getBoundingClientRect();
  if (!own || !box.width || element.matches("title")) continue;
  const style = getComputedStyle(element);
  const isPicture = element.namespaceURI.endsWith("svg");
  const dot = isPicture && element.previousElementSibling?.matches("rect.dot");
  const ground = dot ? rgb(getComputedStyle(element.previousElementSibling).fill) : behind(element);
  const [one, other] = [rgb(isPicture ? style.fill : style.color), ground].map(light);
  const contrast = (Math.max(one, other) + 0.05) / (Math.min(one, other) + 0.05);
  let isDimmed = false;
  for (let one = element; one; one = one.parentElement) {
    isDimmed ||= getComputedStyle(one).opacity < 1;
  }
  if (contrast < 4.5 || isDimmed) found.push(`${element.textContent}: ${contrast.toFixed(2)}`);
}
return found;
"""
#: What overlaps, sticks out of its place, or is wrapped although it must not be.
_MISFITS = """
const all = (selector) => [...document.querySelectorAll(selector)];
const box = (selector) => document.querySelector(selector).getBoundingClientRect();
const lines = (element) => {
  const range = new Range();
  range.selectNodeContents(element);
  return [...range.getClientRects()];
};
const found = all("html, .table").filter((each) => each.scrollWidth > each.clientWidth);
found.push(...all(".address").filter((each) => lines(each).length > 1));
found.push(...all("#chosen h2").filter((each) => lines(each)[0].right > box(".close").left));
if (box(".here text").width > box(".here rect").width - 8) found.push(...all(".here"));
return found.map((each) => each.textContent.slice(0, 80));
"""
_IN_VIEW = """
const box = document.querySelector(arguments[0]).getBoundingClientRect();
return box.top >= 0 && box.bottom <= innerHeight;
"""
_BOX = "return document.querySelector('#find').value"
_CHANGES = (
    "return [...document.querySelectorAll('#changes li')].map((li) => li.lastChild.data.trim())"
)


@pytest.mark.parametrize("size", [3, 14, 50, 300])
def test_every_host_is_in_the_picture_and_in_the_table(
    serve: Serve, chromium: Browser, size: int
) -> None:
    network = SimulatedMeshView.of(size)
    network.nicks = [f"worker-eu-central-{nick}" for nick in network.nicks]
    site = serve(replace(network, slow=set(range(1, size // 2, 3))))
    chromium.open(site.page)
    chromium.until_text("#live", "Live")
    assert chromium.text(".facts").startswith(f"ready{size} hosts1 unreachable")
    for selector in ("#hosts > a", "#list tbody tr"):
        found = chromium.run(f"return document.querySelectorAll('{selector}').length")
        assert found == size
    assert chromium.text("#containers h2") == "Containers on this host (2)"
    # all that a reader sees lies inside the picture
    outside = """
    const frame = document.querySelector("#map svg").getBoundingClientRect();
    return [...document.querySelectorAll("#map svg:first-of-type text")].filter((each) => {
      const box = each.getBoundingClientRect();
      return box.left < frame.left || box.right > frame.right || box.bottom > frame.bottom;
    }).map((each) => each.textContent);
    """
    assert chromium.run(outside) == []
    assert chromium.complaints() == []


def test_faults_are_shown_and_read_aloud(serve: Serve, chromium: Browser) -> None:
    network = replace(SimulatedMeshView.of(5), range=Cidr.parse("10.32.0.0/26"), used=0.95)
    site = serve(network)
    chromium.open(site.page)
    chromium.until_text("#host-ce\\:01\\:00\\:00\\:00\\:02", "slow")
    assert [chromium.spoken(each) for each in ("#map", "#hosts", "#find")] == [
        ("region", "Network"),
        ("listbox", "Hosts"),
        ("searchbox", "Find a host, address or container"),
    ]
    assert chromium.spoken("#hosts > .unreachable") == (
        "option",
        "h5: unreachable, 12 of 13 addresses in use",
    )
    role, name = chromium.spoken("#hosts > .warn")
    assert (role, name.partition("ms")[0]) == ("option", "h3: connected, slow, latency 122 ")
    assert "3 free addresses" in chromium.text(".facts")
    role, name = chromium.spoken("#map svg + svg")
    assert role in ("image", "img")
    assert name.startswith("Addresses 10.32.0.0/26: 59 of 64 addresses in use, 3 free")
    advice = chromium.text("#attention")
    for part in ("weft rmpeer ce:01:00:00:00:04", "weft ps", "h3 has a round-trip time of 122 ms"):
        assert part in advice
    chromium.until_text("#containers tbody", "bit/s")  # the traffic of lo, from the second look on


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_texts_are_readable(serve: Serve, chromium: Browser, scheme: str) -> None:
    chromium.prefer(prefers_color_scheme=scheme)
    site = serve(replace(SimulatedMeshView.of(5), used=0.99))
    for size, find in ((5, "h2"), (60, "")):
        site.network = replace(SimulatedMeshView.of(size), used=0.99)
        chromium.open(f"{site.page}?host={name_of(2)}&find={find}")
        chromium.until_text("#live", "Live")
        assert chromium.run(_FAINT_TEXTS) == []
    ground = chromium.run("return getComputedStyle(document.body).backgroundColor")
    assert (ground == "rgb(13, 19, 24)") == (scheme == "dark")


@pytest.mark.parametrize("size", [2, 6, 13, 50, 300])
def test_a_phone_shows_all_hosts_at_a_readable_size(serve, chromium, size):
    network = SimulatedMeshView.of(size)
    network.nicks = [f"worker-eu-central-{nick}" for nick in network.nicks]
    site = serve(network)
    chromium.resize(390, 844)
    try:
        chromium.open(site.page)
        chromium.until("return document.querySelector('#frame.narrow')")
        chromium.until("return !document.getAnimations().length")
        assert chromium.run("return document.documentElement.scrollWidth") <= 390
        outside = """
        const frame = document.querySelector("#frame").getBoundingClientRect();
        return [...document.querySelectorAll("#frame .dot, #frame text")].filter((each) => {
          const box = each.getBoundingClientRect();
          return box.left < frame.left - 1 || box.right > frame.right + 1;
        }).map((each) => each.parentElement.textContent);
        """
        assert chromium.run(outside) == []
        assert chromium.run("return document.querySelectorAll('#frame .dot').length") == size
        texts = "[...document.querySelectorAll('#map text')]"
        heights = chromium.run(f"return {texts}.map((one) => one.getBoundingClientRect().height)")
        assert min(heights) >= 10
        tables = "[...document.querySelectorAll('.table')]"
        assert chromium.run(f"return {tables}.filter((t) => t.scrollWidth > t.clientWidth)") == []
        chromium.click("#list tbody tr:last-child a")
        chromium.until_text("#chosen", "Close")
        top = chromium.run("return document.querySelector('#chosen').getBoundingClientRect().top")
        assert -1 < top < 844, "the details of the chosen host are in view"
        chromium.resize(1360, 900)
        chromium.until("return !document.querySelector('#frame.narrow')")
    finally:
        chromium.resize(1360, 900)


def test_keyboard(serve: Serve, chromium: Browser) -> None:
    site = serve(SimulatedMeshView.of(30))
    chromium.open(site.page)
    chromium.until_text("#live", "Live")
    chromium.type("/")
    assert chromium.focused() == "find"
    chromium.type("Tab")
    assert chromium.focused() == f"host-{name_of(0)}"
    chromium.type("Right", "Right")
    assert chromium.focused() == f"host-{name_of(2)}"
    polls = site.polls
    chromium.until("return document.querySelector('#changes')")
    while site.polls < polls + 2:  # the page is renewed below the focus
        chromium.run("return 0")
    assert chromium.focused() == f"host-{name_of(2)}"
    chromium.type("Enter")
    chromium.until_text("#chosen h2", "rack1-03")
    assert chromium.run("return location.search") == "?host=ce%3A01%3A00%3A00%3A00%3A02"
    assert chromium.focused() == f"host-{name_of(2)}"
    assert chromium.run("return document.querySelectorAll('.link.chosen').length") == 27
    chromium.type("End")
    assert chromium.focused() == f"host-{name_of(29)}"
    chromium.type("Right")
    assert chromium.focused() == f"host-{name_of(0)}"
    chromium.type("Escape")
    chromium.until_text("#chosen h2", "rack1-01")
    chromium.run("history.back()")
    chromium.until_text("#chosen h2", "rack1-03")


def test_search(serve: Serve, chromium: Browser) -> None:
    site = serve(SimulatedMeshView.of(300))
    chromium.open(site.page)
    chromium.until_text("#live", "Live")
    chromium.type("/", *"rack7-1")
    chromium.until_text("#list h2", "Hosts (10 of 300)")
    assert chromium.run("return document.querySelectorAll('.host:not(.faint)').length") == 11
    assert "rack7-15" in chromium.text("#list")
    chromium.type("Enter")
    chromium.until_text("#chosen h2", "rack7-10")
    assert chromium.run("return document.querySelector('#find').value") == "rack7-1"
    chromium.open(f"{site.page}?find=frontend")
    assert chromium.text("#containers h2") == "Containers on this host (1 of 2)"


def test_enter_selects_the_host_of_a_container(serve: Serve, chromium: Browser) -> None:
    chromium.open(serve(SimulatedMeshView.of(5)).page)
    chromium.until_text("#live", "Live")
    chromium.type("/", *"db", "Enter")  # before any response to the search
    chromium.until_text("#chosen h2", "h2")
    assert chromium.text("#matches") == "1 match"
    assert chromium.run(_IN_VIEW, "#hits tbody tr")
    chromium.type("Escape")
    chromium.until_text("#chosen h2", "h1")
    assert chromium.run(_BOX) == ""
    chromium.run("history.back()")
    chromium.until_text("#chosen h2", "h2")
    assert chromium.run(_BOX) == "db"
    chromium.run("document.querySelector('.close').focus()")
    chromium.type("Enter")
    chromium.until_text("#chosen h2", "h1")
    assert chromium.focused() == f"host-{name_of(1)}"
    chromium.type("Escape")
    chromium.until_text("#endpoints h2", "Containers on all hosts (4)")
    assert "<b>job</b>\\x1b" in chromium.text("#endpoints")
    chromium.click("#networks tr[id^=network-shop_back] a")
    chromium.until_text("#endpoints h2", "(2 of 4)")
    assert chromium.run(_BOX) == "network:shop_back"


def test_long_and_wide_names_fit(serve: Serve, chromium: Browser) -> None:
    site = serve(
        SimulatedMeshView(["WWW-MAIN-東京本番サーバー一号", "x" * 60, "h3"], unreachable={2})
    )
    site.attachments.registry.open([container("shop-production-" * 12)])
    try:
        for width in (1280, 390):
            chromium.resize(width, 600)
            chromium.open(f"{site.page}?host={name_of(0)}")
            chromium.until("return document.querySelector('#frame.narrow') || innerWidth > 390")
            chromium.until("return !document.getAnimations().length")
            assert chromium.run(_MISFITS) == []
        chromium.click(f"[id='host-{name_of(1)}'] .dot")
        chromium.until_text("#chosen h2", "xxx")
        assert chromium.run(_IN_VIEW, "#chosen dl")
    finally:
        chromium.resize(1360, 900)


def test_changes_appear_by_themselves(serve: Serve, chromium: Browser) -> None:
    site = serve(replace(SimulatedMeshView.of(5), unreachable=set(), slow=set()))
    chromium.open(site.page)
    chromium.until_text("#live", "Live")
    assert "The node has no warnings." in chromium.text("#attention")
    chromium.run("document.querySelector('#host-ce\\\\:01\\\\:00\\\\:00\\\\:00\\\\:03').mark = 1")
    # A new host is known before it is connected.
    site.network = replace(site.network, nicks=[*site.network.nicks, "h6"], unreachable={3, 5})
    chromium.until_text("#changes", "h4 is unreachable")
    assert chromium.spoken("#changes ol") == ("log", "Changes")
    assert chromium.run("return document.querySelector('#hosts > .unreachable').mark") == 1
    site.attachments.registry.open([container("web1", 1, "lo"), container("db", 3)])
    site.network = replace(site.network, slow={1}, unreachable=set())
    chromium.until_text("#changes", "h6 joined")
    assert sorted(chromium.run(_CHANGES)) == [
        "container db was attached",
        "container default/frontend-7d9c5b6f4-x2x8p was detached",
        "h2 is connected, slow",
        "h4 is back",
        "h4 is unreachable",
        "h6 joined",
    ]


def test_names_are_only_text(serve: Serve, chromium: Browser) -> None:
    hostile = [
        "<img src=x onerror=alert(1)>",
        '"><script>document.title = 1</script>',
        "\x1b[31m\u202egnp.exe",
        "x" * 255,
        "&lt;b&gt; ' onfocus='alert(1)",
    ]
    site = serve(SimulatedMeshView(hostile, unreachable={1}, slow={2}))
    site.attachments.registry.open([container("<svg/onload=alert(1)>")])
    chromium.open(site.page)
    for key in ("", f"?host={name_of(2)}", "?find=%3Cimg%20onerror%3Dalert(1)%3E"):
        chromium.open(f"{site.page}{key}")
        chromium.until_text("#live", "Live")
        assert (
            chromium.run("return document.querySelectorAll('img, script:not([src])').length") == 0
        )
    chromium.open(site.page)
    texts = chromium.text("#list")
    for text in (hostile[0], hostile[1], "\\x1b[31m\\u202egnp.exe", hostile[3], hostile[4]):
        assert text in texts
    assert "<svg/onload=alert(1)>" in chromium.text("#containers")
    assert chromium.complaints() == []


def test_a_hidden_tab_does_not_poll_and_misses_no_change(serve: Serve, chromium: Browser) -> None:
    site = serve(SimulatedMeshView.of(3))
    chromium.open(site.page)
    chromium.until_text("#live", "Live")
    hide = "Object.defineProperty(document, 'hidden', {value: arguments[0], configurable: true});"
    chromium.run(f"{hide} document.dispatchEvent(new Event('visibilitychange'))", True)
    polls = site.polls
    wait = "return (window.begun ??= performance.now()) + 5000 < performance.now()"
    chromium.until(wait)
    assert site.polls <= polls + 1  # one may have been under way
    site.attachments.registry.open([container("web1", 1, "lo")])
    chromium.run("const now = Date.now; Date.now = () => now() + 35000")
    chromium.run(f"{hide} document.dispatchEvent(new Event('visibilitychange'))", False)
    chromium.until_text("#changes", "x2x8p was detached")
    assert chromium.run(_CHANGES)[1].startswith("No updates since ")


def test_a_node_that_does_not_respond(serve: Serve, chromium: Browser) -> None:
    site = serve(SimulatedMeshView.of(2))
    chromium.open(site.page)
    site.attachments.registry.open([container("web1", 1, "lo")])
    chromium.until_text("#changes", "x2x8p was detached")
    site.broken = True
    chromium.until_text("#live", "No response from the node since")
    assert chromium.spoken("#live")[0] == "status"
    assert chromium.run("return document.title") == "h1: no response"
    assert chromium.text(".facts") == "no response"
    assert "no warnings" not in chromium.text("#attention")
    assert chromium.run(_FAINT_TEXTS) == []
    assert chromium.run(
        f"scrollTo(0, 9999); {_IN_VIEW.replace('return', 'return scrollY &&')}", "#live"
    )
    site.attachments.registry.open([])
    site.broken = False
    chromium.until("return document.querySelector('#live').textContent === 'Live'")
    assert chromium.run("return document.title") == "h1: ready, 2 hosts"
    last, gap, first = chromium.run(_CHANGES)
    assert (last, gap[:16]) == ("container web1 was detached", "No updates since")
    assert first.endswith("x2x8p was detached")
