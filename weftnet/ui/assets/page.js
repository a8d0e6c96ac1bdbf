// Keeps the web UI up to date while its tab is visible. The node renders the page; this script polls
// it and patches only what differs, so that focus, selection and scrolling stay as they are.

const PERIOD_MS = 2000;
const PERIOD_MAX_MS = 10000;
const FIRST_MS = 1000; // traffic is known from the second sample on
const TIMEOUT_MS = 10000;
/** A node that is slow to respond is polled less often: after this many times as long. */
const BREAK = 40;
const TYPING_MS = 120;
/** In less room, the texts of the wide picture would be too small to read. */
const WIDE_PX = 720;
/** After this long without a response, the list of changes notes the gap. */
const GAP_MS = 30000;
const CHANGES_MAX = 50;

const live = document.getElementById("live");
const find = document.getElementById("find");
const log = document.querySelector("#changes ol");
let timer = 0;
let request = null;
let shown = "";
let shownAt = Date.now();
/** The name and the last logged state of each host, and of each container of this host. */
const states = new Map(Object.entries(JSON.parse(log.dataset.states)));

const clock = (ms) => new Date(ms).toLocaleTimeString([], { hourCycle: "h23" });
const element = (tag, properties) => Object.assign(document.createElement(tag), properties);
const asked = (name, address = location) => new URL(address, location).searchParams.get(name) ?? "";

/** Return the token for denials. It comes in a link's fragment, and stays with this tab only. */
function token() {
  const given = /^#token=([\w.]+)$/.exec(location.hash);
  if (given) {
    sessionStorage.setItem("token", given[1]);
    history.replaceState(null, "", location.pathname + location.search);
  }
  return sessionStorage.getItem("token");
}

const isNarrow = () => document.getElementById("map").clientWidth < WIDE_PX;
const isLaidOut = () => isNarrow() === document.getElementById("frame").matches(".narrow");

/** Request the page at the current URL, call `then` once it is shown, and request it again later. */
function poll(then) {
  clearTimeout(timer);
  const [former, began] = [request, performance.now()];
  request = null;
  former?.abort();
  if (document.hidden) return;
  const mine = (request = new XMLHttpRequest());
  const address = new URL(location.href);
  if (isNarrow()) address.searchParams.set("narrow", "");
  mine.open("GET", address.pathname + address.search);
  if (token()) mine.setRequestHeader("Authorization", `Bearer ${token()}`);
  mine.responseType = "document"; // parsed by the browser, which runs no scripts in it
  mine.timeout = TIMEOUT_MS;
  mine.onloadend = () => {
    if (mine !== request) return;
    request = null;
    const wait = BREAK * (performance.now() - began);
    timer = setTimeout(poll, Math.min(PERIOD_MAX_MS, Math.max(PERIOD_MS, wait)));
    if (mine.status !== 200 || !mine.responseXML) return showSilence();
    show(mine.responseXML, mine.getResponseHeader("ETag"));
    then?.();
  };
  mine.send();
}

/** Withdraw what the page says about the node's health, and say how old the rest is. */
function showSilence() {
  if (document.body.matches(".stale")) return;
  shown = "";
  document.body.classList.add("stale");
  document.title = `${document.querySelector("h1").firstChild.data}: no response`;
  live.textContent = `No response from the node since ${clock(shownAt)}. The page shows that moment.`;
  document.querySelector(".facts").replaceChildren(element("li", { className: "bad", textContent: "no response" }));
  document.querySelector("#attention > p")?.replaceChildren("Unknown, while the node does not respond.");
}

function show(fresh, tag) {
  if (Date.now() - shownAt > GAP_MS || document.body.matches(".stale")) {
    note(`No updates since ${clock(shownAt)}. What came and went meanwhile is not listed.`);
  }
  shownAt = Date.now();
  if (tag && tag === shown) return;
  shown = tag;
  const [focused, chosen] = [document.activeElement, document.querySelector("#hosts > .chosen")];
  document.title = fresh.title;
  if (live.textContent !== "Live") live.textContent = "Live";
  noteChanges(JSON.parse(fresh.querySelector("#changes ol").dataset.states));
  patch(document.body, fresh.body);
  if (focused.isConnected) focused.focus({ preventScroll: true });
  else if (focused.matches(".close")) (chosen ?? find).focus();
}

/** Log how the states differ from the last ones. A new member is logged once frames can reach it. */
function noteChanges(fresh) {
  for (const [key, [name, state]] of states) {
    if (key in fresh) continue;
    note(`${name} ${state === "attached" ? "was detached" : "left"}`);
    states.delete(key);
  }
  for (const [key, [name, state]] of Object.entries(fresh)) {
    const [before, isDown] = [states.get(key)?.[1], /^(unreachable|pending|revoked|lapsed)$/.test(state)];
    if (state === before || (!before && isDown)) continue;
    if (!before) note(`${name} ${state === "attached" ? "was attached" : "joined"}`);
    else note(`${name} is ${before === "unreachable" && !isDown ? "back" : state}`);
    states.set(key, [name, state]);
  }
}

function note(text) {
  log.prepend(element("li", { textContent: ` ${text}` }));
  log.firstChild.prepend(element("time", { textContent: clock(Date.now()) }));
  log.children[CHANGES_MAX]?.remove();
}

/** Make an element equal to a fresh one. */
function patch(old, fresh) {
  if (old === live || old === log || old.isEqualNode(fresh)) return;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patchChildren(old, fresh);
}

/** Children with an id keep their element; others are taken in turn. */
function patchChildren(old, fresh) {
  const named = new Map([...old.children].filter((each) => each.id).map((each) => [each.id, each]));
  let next = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    let match = named.get(wanted.id);
    if (!match && !wanted.id && next && !next.id && next.nodeName === wanted.nodeName) match = next;
    if (match?.nodeName !== wanted.nodeName) {
      old.insertBefore(document.importNode(wanted, true), next);
      continue;
    }
    if (match === next) next = next.nextSibling;
    else old.insertBefore(match, next);
    if (match.nodeType === Node.ELEMENT_NODE) patch(match, wanted);
    else if (match.data !== wanted.data) match.data = wanted.data;
  }
  while (next) {
    const gone = next;
    next = next.nextSibling;
    gone.remove();
  }
}

/** Go to another view without loading the page again, and scroll to what that view adds. */
function visit(address) {
  const isSearch = asked("find", address) && asked("find", address) !== asked("find");
  const added = isSearch ? "hits" : asked("host", address) && "chosen";
  history.pushState(null, "", address);
  find.value = asked("find");
  poll(() => document.getElementById(added)?.scrollIntoView({ block: "nearest" }));
}

document.addEventListener("click", (event) => {
  const address = event.target.closest("a")?.getAttribute("href") ?? "";
  const plain = !(event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
  if (plain && /^\/ui(\?|$)/.test(address)) {
    event.preventDefault();
    visit(address);
  }
});

let typing = 0;
function search(then) {
  clearTimeout(typing);
  const address = new URL(location.href);
  if (find.value) address.searchParams.set("find", find.value);
  else address.searchParams.delete("find");
  history.replaceState(null, "", address);
  poll(then);
}

find.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(search, TYPING_MS);
});

find.form.addEventListener("submit", (event) => {
  event.preventDefault();
  search(() => document.querySelector("#hits a")?.click());
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "/" && document.activeElement !== find) {
    event.preventDefault();
    find.focus();
  } else if (event.key === "Escape" && location.search) {
    event.preventDefault(); // the browser would empty the box, and with it this entry of the history
    visit("/ui");
  } else if (event.target.closest?.("#hosts")) {
    move(event);
  }
});

/** Move the focus from host to host by the arrow keys; the space bar chooses, as Enter does. */
function move(event) {
  const hosts = [...document.querySelectorAll("#hosts > a")];
  const at = hosts.indexOf(event.target);
  const steps = { ArrowRight: at + 1, ArrowDown: at + 1, ArrowLeft: at - 1, ArrowUp: at - 1 };
  const to = { ...steps, Home: 0, End: hosts.length - 1 }[event.key];
  if (to !== undefined) hosts[(to + hosts.length) % hosts.length].focus();
  else if (event.key === " ") visit(event.target.getAttribute("href"));
  else return;
  event.preventDefault();
}

addEventListener("popstate", () => {
  find.value = asked("find");
  poll();
});
addEventListener("resize", () => {
  if (!isLaidOut() && !request) poll();
});
document.addEventListener("visibilitychange", () => poll());
live.textContent = "Live";
timer = setTimeout(poll, token() || !isLaidOut() ? 0 : FIRST_MS);
