// Marks what book.css cannot select: tables with sentences, and names too long for a column.
(() => {
  const MAX_SHORT_CELL = 60;
  const MAX_FIGURE_CELL = 18;
  const MAX_UNBROKEN_CODE = 20;
  const MIN_RECORD_COLUMNS = 5;
  const LONG_NAME = /\S{21,}/;
  const WORD_BOUNDARY = /(?<=[_./,])|(?<=[a-z])(?=[A-Z])/;

  // Lets long names wrap between their words. `wbr` changes neither a search nor a copy.
  function allowBreaks(cell) {
    const walker = document.createTreeWalker(cell, NodeFilter.SHOW_TEXT);
    const texts = [];
    while (walker.nextNode()) texts.push(walker.currentNode);
    for (const text of texts.filter((text) => LONG_NAME.test(text.data))) {
      const parts = text.data.split(WORD_BOUNDARY);
      text.replaceWith(...parts.flatMap((part) => [part, document.createElement("wbr")]));
      cell.classList.add("long-name");
    }
  }

  for (const code of document.querySelectorAll("main :not(pre) > code")) {
    code.classList.toggle("unbroken", code.textContent.length <= MAX_UNBROKEN_CODE);
  }

  for (const table of document.querySelectorAll("main table")) {
    const labels = [...table.tHead.rows[0].cells].map((cell) => cell.textContent);
    const hasManyColumns = labels.length > 5;
    table.tHead.hidden = labels.every((label) => !label);
    for (const cell of table.querySelectorAll("td")) {
      allowBreaks(cell);
      const length = cell.textContent.length;
      cell.classList.toggle("text", length > MAX_SHORT_CELL);
      // A table of figures has many columns, and is better scrolled than taken apart.
      if (length > (hasManyColumns ? MAX_SHORT_CELL : MAX_FIGURE_CELL)) {
        table.classList.add("prose");
      }
      if (labels.length > 2 && cell.cellIndex > 0 && labels[cell.cellIndex]) {
        cell.dataset.label = labels[cell.cellIndex];
      }
    }
    const texts = [...table.querySelectorAll("td.text:not(:first-child)")];
    const textColumns = new Set(texts.map((cell) => cell.cellIndex));
    if (labels.length >= MIN_RECORD_COLUMNS && textColumns.size > 0) {
      table.classList.add("records");
      for (const cell of table.querySelectorAll("td")) {
        cell.classList.toggle("text", textColumns.has(cell.cellIndex));
      }
    }
  }
})();
