// Keeps a page current. The server says that something changed; this fetches the page again and replaces its live region.
// Without it every page works the same, after a reload.
"use strict";

const BEATS_MISSED = 4500; // The server speaks every 2 s: after twice that nothing is known.
const FIELDS = "input:not([type=hidden]), textarea, select";

const live = document.getElementById("live");
const said = document.getElementById("said");
const region = () => document.getElementById("live-region");

// --- the live region -------------------------------------------------------------------------------

// What the server wrote, without what differs each time.
function written(within) {
  const copy = within.cloneNode(true);
  for (const one of copy.querySelectorAll("[name=request_id], [data-left]")) one.remove();
  return copy.innerHTML;
}

const wordsOf = (within) => [...within.querySelectorAll("[data-said]")].map((one) => one.dataset.said).join(". ");

// A field is known by its form and name, everything else by where it leads or what it says. Forms that lead to one place are
// told apart by what their buttons do: one that is named itself changes its words.
function nameOf(element) {
  if (element.id) return element.id;
  const button = element.form && element.form.querySelector("button:not([id])");
  const does = button ? button.textContent : "";
  const form = element.form && element.form.getAttribute("action") + element.form.parentElement.tagName + does;
  const words = element.matches("button, summary") ? element.textContent : "";
  return [element.tagName, form, element.name, element.getAttribute("href"), words].join(" ");
}

function isTouched(field) {
  if ("kept" in field.dataset) return true;
  if (field.type === "checkbox") return field.checked !== field.defaultChecked;
  if (field.tagName === "SELECT") return field.selectedIndex > 0;
  return field.value !== field.defaultValue;
}

// What was refused is in its fields still, and nobody has typed it on this page.
if (document.querySelector("main > [role=alert]") && region()) {
  for (const field of region().querySelectorAll(FIELDS)) field.dataset.kept = "";
}

let last = region() && written(region());

// Puts the new region in the place of the old one. What people typed, opened and focused stays.
function replace(next) {
  const old = region();
  const now = written(next);
  if (now === last) return;
  last = now;
  const focused = old.contains(document.activeElement) && document.activeElement;
  const name = focused && nameOf(focused);
  const selection = focused && focused.matches("textarea, [type=text]") && [focused.selectionStart, focused.selectionEnd];
  const touched = new Map([...old.querySelectorAll(FIELDS)].filter(isTouched).map((field) => [nameOf(field), field]));
  const open = new Map([...old.querySelectorAll("summary")].map((one) => [one.textContent, one.parentElement.open]));
  for (const field of next.querySelectorAll(FIELDS)) {
    const before = touched.get(nameOf(field));
    if (before && field.type === "checkbox") field.checked = before.checked;
    else if (before) field.value = before.value;
  }
  for (const summary of next.querySelectorAll("summary")) {
    if (open.has(summary.textContent)) summary.parentElement.open = open.get(summary.textContent);
  }
  const [top, words] = [window.scrollY, wordsOf(old)];
  old.replaceWith(document.adoptNode(next));
  nameTheStop();
  const again = name && [...next.querySelectorAll("a, button, summary, " + FIELDS)].find((one) => nameOf(one) === name);
  if (again) {
    again.focus({ preventScroll: true });
    if (selection) again.setSelectionRange(...selection);
  }
  window.scrollTo({ top, behavior: "instant" });
  if (wordsOf(next) !== words) said.textContent = wordsOf(next);
}

let looking = false;
let isSeen = true;
let asked = false;

async function look() {
  asked = looking;
  if (looking) return;
  looking = true;
  try {
    const answer = await fetch(location.href, { cache: "no-store", headers: { "X-Haltgate-Poll": "1" } });
    // Signed out meanwhile: the page says how to come back.
    if (answer.status === 401) return location.reload();
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    const next = page.getElementById("live-region");
    isSeen = answer.ok && next !== null;
    if (isSeen) replace(next);
  } catch {
    isSeen = false;
  } finally {
    looking = false;
    show(isSeen ? "on" : "lost");
    if (asked) look();
  }
}

// --- whether it is current -------------------------------------------------------------------------

let heard = 0;
let tried = Date.now();

function show(state) {
  live.dataset.state = state;
  const words = state === "on" ? "Live" : "Not live: trying again";
  if (live.textContent !== words) live.textContent = words;
}

function hear(name) {
  heard = Date.now();
  if (isSeen) show("on");
  // What changed while nobody listened is looked up, and what could not be read.
  if (!isSeen || name === "ready" || name === region().dataset.on) look();
}

function listen(tell) {
  const stream = new EventSource("/console/events");
  for (const name of ["ready", "approvals", "beat"]) {
    stream.addEventListener(name, () => {
      tell(name);
      hear(name);
    });
  }
  stream.onerror = () => {
    stream.close();
    heard = 0;
    show("lost");
  };
  return stream;
}

const tabs = new BroadcastChannel("console");
tabs.onmessage = (told) => hear(told.data);

// A browser has six connections to one host, so one tab listens for all: the one that has the lock. It has it until it goes, or
// until another hears nothing of it and takes it away.
function lead(how) {
  let stream = null;
  tried = Date.now();
  const leads = () => {
    stream = listen((name) => tabs.postMessage(name));
    return new Promise(() => {});
  };
  navigator.locks.request("console", how, leads).catch(() => stream && stream.close());
}

let seconds = 0;

function everySecond() {
  for (const left of document.querySelectorAll("[data-left]")) {
    const rest = Math.max(0, left.dataset.left - 1);
    left.dataset.left = rest;
    const minutes = rest >= 60 ? Math.floor(rest / 60) + " min " : "";
    left.textContent = rest ? minutes + String(rest % 60).padStart(minutes ? 2 : 1, "0") + " s" : "over";
  }
  if (!live) return;
  const now = Date.now();
  if (now - heard > BEATS_MISSED) {
    if (heard) show("lost");
    if (now - tried > BEATS_MISSED) lead({ steal: true });
  }
  seconds += 1;
  const every = Number(region().dataset.every);
  if (every && seconds % every === 0) look();
}

// --- what follows the person -----------------------------------------------------------------------

// The button says what it stops.
function nameTheStop() {
  const scope = document.getElementById("scope");
  if (!scope) return;
  const name = scope.value.trim();
  document.getElementById("stop").textContent = name ? "Stop " + name : "Stop";
  document.getElementById("named").value = name;
  document.getElementById("confirm").hidden = name !== "global";
}

document.addEventListener("input", (event) => {
  if (event.target.id === "scope") nameTheStop();
});

// What it would cover is the server's to say.
document.addEventListener("change", (event) => {
  if (event.target.id !== "scope") return;
  history.replaceState(null, "", "?scope=" + encodeURIComponent(event.target.value.trim()));
  look();
});

document.addEventListener("keydown", (event) => {
  const step = { j: 1, k: -1 }[event.key];
  if (!step || event.ctrlKey || event.metaKey || event.altKey || event.target.matches(FIELDS)) return;
  const rows = [...document.querySelectorAll("a.name")];
  const next = rows[Math.max(0, rows.indexOf(document.activeElement) + step)];
  if (next) next.focus();
});

nameTheStop();
if (live) lead({});
setInterval(everySecond, 1000);
