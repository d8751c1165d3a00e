// @ts-check
// The busiest and largest keys. Members measure them only while this section is open in a visible tab.

/** @typedef {{title: string, columns: string[], rows: string[][]}} TopTable */

const TOP_PAUSE_MS = 5000;

/** @param {TopTable} table */
function topTable({ title, columns, rows }) {
    const head = make("thead", {}, make("tr", {}, ...columns.map((column) => make("th", { scope: "col" }, column))));
    const body = make("tbody", {}, ...rows.map((row) => make("tr", {}, ...row.map((cell) => make("td", {}, cell)))));
    const table = make("table", {}, make("caption", {}, title), head, body);
    return make("div", { "data-key": title, role: "region", "aria-label": title, tabindex: 0 }, table);
}

async function measureTop() {
    if (!place("top-section").hasAttribute("open") || document.hidden) {
        setTimeout(measureTop, EVERY_MS);
        return;
    }
    try {
        const answer = await fetch("top.json", { headers: { "x-page-secret": location.hash.slice(1) || "none" } });
        if (!answer.ok) throw new Error(await answer.text());
        const { notes, tables } = /** @type {{notes: string[], tables: TopTable[]}} */ (await answer.json());
        fill(place("top-tables"), [...notes.map((note) => make("p", { class: "quiet" }, note)), ...tables.map(topTable)]);
    } catch (error) {
        fill(place("top-tables"), [make("p", { class: "bad" }, `${error}`)]);
    }
    setTimeout(measureTop, TOP_PAUSE_MS);
}

measureTop();
