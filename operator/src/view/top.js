// @ts-check
// Who fills the cache and who makes it slow. Members measure them only while this section is open in a visible tab.

/** @typedef {{label: string, share: number, withoutTtl: number, isPart: boolean}} TopBar */
/** @typedef {{title: string, columns: string[], rows: string[][], bars: TopBar[]}} TopTable */

const TOP_PAUSE_MS = 5000;

/** @param {TopTable} table */
function topTable({ title, columns, rows }) {
    const head = make("thead", {}, make("tr", {}, ...columns.map((column) => make("th", { scope: "col" }, column))));
    const body = make("tbody", {}, ...rows.map((row) => make("tr", {}, ...row.map((cell) => make("td", {}, cell)))));
    const table = make("table", {}, make("caption", {}, title), head, body);
    return make("div", { "data-key": title, role: "region", "aria-label": title, tabindex: 0 }, table);
}

/**
 * Draws each prefix's share of the memory. The table has the same figures.
 * @param {TopTable} table
 */
function topPicture({ bars }) {
    const rows = bars.flatMap(({ label, share, withoutTtl, isPart }) => {
        const lasting = make("i", { style: `width: ${100 * withoutTtl}%` });
        const bar = make("b", { style: `width: ${100 * share}%` }, lasting);
        return [make("span", { title: label }, label), make("div", { class: isPart ? "part" : undefined }, bar)];
    });
    const caption = make("figcaption", { class: "quiet" }, "Memory by prefix. The striped part of a bar is the keys without a TTL.");
    return bars.length > 0 ? [make("figure", { id: "prefixes" }, caption, ...rows)] : [];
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
        const lines = notes.map((note) => make("p", { class: "quiet" }, note));
        fill(place("top-tables"), [...lines, ...tables.flatMap(topPicture), ...tables.map(topTable)]);
    } catch (error) {
        fill(place("top-tables"), [make("p", { class: "bad" }, `${error}`)]);
    }
    setTimeout(measureTop, TOP_PAUSE_MS);
}

measureTop();
