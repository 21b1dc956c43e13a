// The button that stops a search. console.js runs only when the page is complete.
"use strict";
document.addEventListener("click", (event) => {
  if (event.target.closest("[data-stop]")) {
    window.stop();
  }
});
