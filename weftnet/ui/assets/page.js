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

const live = document.getElementById("live");
const find = document.getElementById("find");
let timer = 0;
let request = null;
let shown = "";
let lost = "";
let reveals = false; // the next response has a host that was chosen in a table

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

/** Request the page at the current URL, and again after a while. */
function poll() {
  clearTimeout(timer);
  request?.abort();
  if (document.hidden) return;
  const began = performance.now();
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
    const fresh = mine.status === 200 ? mine.responseXML : null;
    if (fresh) show(fresh, mine.getResponseHeader("ETag"));
    showLiveness(Boolean(fresh));
    if (reveals) document.getElementById("chosen").scrollIntoView({ block: "nearest" });
    reveals = false;
    const wait = BREAK * (performance.now() - began);
    timer = setTimeout(poll, Math.min(PERIOD_MAX_MS, Math.max(PERIOD_MS, wait)));
  };
  mine.send();
}

/** Say whether the page is live, or since when the node has not responded. */
function showLiveness(responded) {
  lost = responded ? "" : lost || new Date().toLocaleTimeString();
  const text = responded ? "Live" : `No response from the node since ${lost}. Trying again.`;
  if (live.textContent !== text) live.textContent = text;
  document.body.classList.toggle("stale", !responded);
}

function show(fresh, tag) {
  if (tag && tag === shown) return;
  shown = tag;
  const focused = document.activeElement;
  document.title = fresh.title;
  patch(document.body, fresh.body);
  if (focused !== document.activeElement && focused.isConnected) focused.focus();
}

/** Make an element equal to a fresh one. */
function patch(old, fresh) {
  if (old === live || old.isEqualNode(fresh)) return;
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && old !== document.body) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  if (old === find && old !== document.activeElement) old.value = fresh.value;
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

/** Go to another view of the page without loading it again. */
function visit(address, { replace = false } = {}) {
  history[replace ? "replaceState" : "pushState"](null, "", address);
  poll();
}

document.addEventListener("click", (event) => {
  const address = event.target.closest("a")?.getAttribute("href") ?? "";
  const plain = !(event.button || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey);
  if (plain && /^\/ui(\?|$)/.test(address)) {
    event.preventDefault();
    reveals = event.target.closest("#list th, #endpoints td, #names td") !== null;
    visit(address);
  }
});

let typing = 0;
find.addEventListener("input", () => {
  clearTimeout(typing);
  typing = setTimeout(() => {
    const address = new URL(location.href);
    if (find.value) address.searchParams.set("find", find.value);
    else address.searchParams.delete("find");
    visit(address, { replace: true });
  }, TYPING_MS);
});

find.form.addEventListener("submit", (event) => {
  event.preventDefault();
  const host = document.querySelector("#list tbody a");
  if (host) visit(host.getAttribute("href"));
});

document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "/" && document.activeElement !== find) {
    event.preventDefault();
    find.focus();
  } else if (event.key === "Escape" && location.search) {
    find.value = "";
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

addEventListener("popstate", poll);
addEventListener("resize", () => {
  if (!isLaidOut() && !request) poll();
});
document.addEventListener("visibilitychange", poll);
showLiveness(true);
timer = setTimeout(poll, token() || !isLaidOut() ? 0 : FIRST_MS);
