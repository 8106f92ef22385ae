// Keeps the page's live regions up to date, and handles the search field, the filters, the theme and the keyboard.
// The server generates all HTML and escapes every value in it.
"use strict";

const root = document.documentElement;
// This script runs before the first paint, so that the page does not flash in the wrong theme.
root.dataset.theme = localStorage.getItem("theme") ?? "";

function switchTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  root.dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", root.dataset.theme);
}

// Makes the children of `current` equal to those of `next`. Existing nodes are reused, so that the focus, the scroll
// positions and selected text survive an update.
function patch(current, next) {
  const wanted = [...next.childNodes];
  while (current.childNodes.length > wanted.length) current.lastChild.remove();
  wanted.forEach((node, index) => {
    const old = current.childNodes[index];
    if (!old) {
      current.append(node);
    } else if (old.nodeName !== node.nodeName) {
      old.replaceWith(node);
    } else if (node.nodeType !== Node.ELEMENT_NODE) {
      if (old.nodeValue !== node.nodeValue) old.nodeValue = node.nodeValue;
    } else {
      if (old.open) node.open = true;
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      patch(old, node);
    }
  });
}

// Marks the services whose name contains the search text, and hides the stacks that have none.
function applySearch() {
  const text = document.getElementById("search")?.value.trim().toLowerCase();
  if (text === undefined) return;
  for (const service of document.querySelectorAll("[data-name]")) {
    service.classList.toggle("match", text !== "" && service.dataset.name.toLowerCase().includes(text));
  }
  for (const stack of document.querySelectorAll(".stack")) stack.hidden = text !== "" && !stack.querySelector(".match");
  document.getElementById("unmatched").hidden = text === "" || document.querySelector(".match") !== null;
}

// Starts updating a region, and returns a function that updates it at once.
function follow(region) {
  let timer;
  let latest = 0;
  async function refresh() {
    const own = ++latest;
    clearTimeout(timer);
    if (!document.hidden) {
      const since = document.getElementById("period").value;
      const filters = [...document.querySelectorAll(".filter")].map((it) => `&${it.name}=${encodeURIComponent(it.value)}`);
      const url = `${region.dataset.source}&since=${since}&width=${region.clientWidth}${filters.join("")}`;
      const response = await fetch(url).catch(() => null);
      const html = response?.ok ? await response.text().catch(() => null) : null;
      if (own !== latest) return;
      document.getElementById("offline").hidden = html !== null;
      if (html !== null) {
        const focused = region.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
        patch(region, new DOMParser().parseFromString(html, "text/html").body);
        applySearch();
        if (focused && document.activeElement.getAttribute("href") !== focused) {
          links().find((link) => link.getAttribute("href") === focused)?.focus({ preventScroll: true });
        }
      }
    }
    timer = setTimeout(refresh, region.dataset.seconds * 1000);
  }
  refresh();
  return refresh;
}

function links() {
  return [...document.querySelectorAll("main a[href]")].filter((link) => !link.closest("[hidden], details:not([open])"));
}

function moveFocus(step) {
  const all = links();
  all.at((Math.max(all.indexOf(document.activeElement), Math.min(-step, 0)) + step) % all.length)?.focus();
}

function onKey(event) {
  const search = document.getElementById("search");
  if (event.ctrlKey || event.metaKey || event.altKey || event.target.matches("select, .filter")) return;
  const inSearch = {
    Escape: () => {
      search.value = "";
      search.blur();
      applySearch();
    },
    Enter: () => {
      const match = document.querySelector(".match[href]");
      if (match) location.assign(match.getAttribute("href"));
    },
  };
  const elsewhere = {
    "/": () => (search ? search.focus() : location.assign("./#search")),
    m: () => location.assign("./"),
    f: () => location.assign("flows"),
    n: () => location.assign("nodes"),
    t: switchTheme,
    j: () => moveFocus(1),
    k: () => moveFocus(-1),
    Escape: () => search || (history.length > 1 ? history.back() : location.assign("./")),
  };
  const action = (event.target === search ? inSearch : elsewhere)[event.key];
  if (action) {
    event.preventDefault();
    action();
  }
}

document.addEventListener("DOMContentLoaded", () => {
  const period = document.getElementById("period");
  period.value = sessionStorage.getItem("period") ?? period.value;
  const refreshers = [...document.querySelectorAll(".region")].map(follow);
  const refreshAll = () => refreshers.forEach((refresh) => refresh());
  period.addEventListener("change", () => {
    sessionStorage.setItem("period", period.value);
    refreshAll();
  });
  let typing;
  for (const filter of document.querySelectorAll(".filter")) {
    filter.addEventListener("input", () => {
      clearTimeout(typing);
      typing = setTimeout(refreshAll, 400);
    });
  }
  document.addEventListener("visibilitychange", refreshAll);
  document.addEventListener("keydown", onKey);
  document.getElementById("theme").addEventListener("click", switchTheme);
  document.getElementById("search")?.addEventListener("input", applySearch);
  if (location.hash === "#search") document.getElementById("search")?.focus();
});
