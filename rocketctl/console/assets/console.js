// Small helps. Every page works without them.
"use strict";

// Parts with data-live are loaded again after so many seconds, while the page is visible and nobody uses the part.
const live = document.querySelector("[data-live]");
if (live) {
  const pause = Number(live.dataset.live) * 1000;
  const refresh = async () => {
    const busy = document.hidden || live.contains(document.activeElement) && document.activeElement.matches("input, select, textarea");
    if (!busy) {
      try {
        const answer = await fetch(location.href, { headers: { Accept: "text/html" } });
        const page = new DOMParser().parseFromString(await answer.text(), "text/html");
        const next = page.getElementById("live");
        if (next && String(getSelection()) === "") {
          const focused = live.contains(document.activeElement) ? document.activeElement.getAttribute("href") : null;
          const scrolled = [...live.querySelectorAll(".scroll")].map((part) => part.scrollLeft);
          live.replaceChildren(...next.childNodes);
          live.querySelectorAll(".scroll").forEach((part, index) => { part.scrollLeft = scrolled[index] || 0; });
          if (focused !== null) {
            [...live.querySelectorAll("a")].find((link) => link.getAttribute("href") === focused)?.focus();
          }
        }
        document.body.classList.toggle("stale", !next);
      } catch {
        document.body.classList.add("stale");
      }
    }
    setTimeout(refresh, pause);
  };
  // Rates need two looks, so the second one comes soon.
  setTimeout(refresh, Math.min(pause, 3500));
}

// "/" goes to the search field.
document.addEventListener("keydown", (event) => {
  const search = document.querySelector("[data-search]");
  if (event.key === "/" && search && !event.target.matches("input, select, textarea")) {
    event.preventDefault();
    search.focus();
    search.select();
  }
});

// The time zone of this browser, if it is another one.
const zone = document.getElementById("zone");
const own = Intl.DateTimeFormat().resolvedOptions().timeZone;
if (zone && own && own !== zone.parentElement.querySelector("b").textContent && own !== "UTC") {
  zone.href = zone.getAttribute("href").replace("zone=_", "zone=" + encodeURIComponent(own));
  zone.textContent = own;
  zone.hidden = false;
}

const all = document.querySelector("[data-all]");
all?.addEventListener("change", () => {
  document.querySelectorAll("input[name=message]").forEach((box) => { box.checked = all.checked; });
});

const copy = document.querySelector("[data-copy]");
if (copy && navigator.clipboard) {
  copy.hidden = false;
  copy.addEventListener("click", async () => {
    await navigator.clipboard.writeText(location.href);
    copy.classList.add("done");
  });
}
