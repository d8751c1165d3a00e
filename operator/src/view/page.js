// @ts-check
// Asks for the newest picture twice a second and draws it. Text of the cluster becomes text nodes alone, never HTML.

/**
 * @typedef {{type: string, status: string, reason: string, message: string}} Condition
 * @typedef {{name: string, shard?: number, role: string, state: string, zone?: string, node?: string, lag: number, misplaced?: string}} MemberReport
 * @typedef {{member: string, spare?: string, reason: string, waitingFor: string}} Replacement
 * @typedef {{slots: string, from: number, to: number, percent: number, secondsLeft?: number}} Move
 * @typedef {{bytesDone: number, bytesTotal: number}} Sync
 * @typedef {{inSync: boolean, keys: number, usedBytes: number, clients: number, sync: Sync | null, part: string}} Seen
 * @typedef {{name: string, zone: string, cordoned: boolean}} Place
 * @typedef {{shard: number, first: number, last: number}} Owned
 * @typedef {{shard: number, tookUs: number, at: string}} Longest
 * @typedef {{name: string, keys: number, usedBytes: number, memoryBytes: number}} Bucket
 * @typedef {{text: string, at: string}} Note
 * @typedef {{conditions: Condition[], shards: {wanted: number, serving: number}, copies: {wanted: number, summary: string}, members: MemberReport[],
 *     replacing: Replacement[], moves?: Move[], compressionRatio?: string}} Status
 * @typedef {{name: string, address: string, memoryMax: number, nodes: Place[], status: Status, slots: Owned[],
 *     members: Record<string, Seen>, longestWrites: Record<string, Longest>, buckets: Bucket[], traffic: Traffic, notes: Note[], missing: string[]}} Picture
 */

const EVERY_MS = 500;
const SLOTS = 16384;

/** What members are and how they are, as people say it. */
const ROLES = /** @type {Record<string, string>} */ ({ Copy: "replica" });
const STATES = /** @type {Record<string, [mood: string, text: string]>} */ ({
    Starting: ["busy", "starting"],
    Syncing: ["busy", "syncing"],
    InSync: ["good", "in sync"],
    Leaving: ["busy", "leaving"],
    Absent: ["bad", "absent"],
    Lingering: ["busy", "redirecting"],
});
const REASONS = /** @type {Record<string, string>} */ ({
    NodeCordoned: "its node is cordoned",
    Terminating: "its pod is terminating",
    Outdated: "the spec has changed",
    Lost: "it was lost",
    Misplaced: "a better node is available",
    Differs: "its data differs from the primary's",
});
const PARTS = /** @type {Record<string, string>} */ ({ leads: "ring leader", votes: "ring voter" });

/** @param {string} id */
function place(id) {
    const found = document.getElementById(id);
    if (!found) throw new Error(`the page has no ${id}`);
    return found;
}

/**
 * @param {string} tag
 * @param {Record<string, string | number | undefined>} attributes
 * @param {(Node | string)[]} content
 */
function make(tag, attributes, ...content) {
    return configure(document.createElement(tag), attributes, content);
}

/**
 * @template {Element} E
 * @param {E} element
 * @param {Record<string, string | number | undefined>} attributes
 * @param {(Node | string)[]} content
 */
function configure(element, attributes, content) {
    for (const [name, value] of Object.entries(attributes)) if (value !== undefined) element.setAttribute(name, `${value}`);
    element.append(...content);
    return element;
}

/**
 * Neighbouring shards get colours that are far apart, on which white text can be read. None is red or orange, which mean trouble.
 * @param {number} shard
 */
function colour(shard) {
    return `oklch(50% 0.14 ${140 + ((110 + shard * 65) % 170)})`;
}

/** @param {number} count */
function grouped(count) {
    return count.toLocaleString("en");
}

/**
 * @param {number} count
 * @param {string} what
 */
function counted(count, what) {
    return `${grouped(count)} ${what}${count === 1 ? "" : "s"}`;
}

/** @param {number} bytes */
function size(bytes) {
    const units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let unit = 0;
    while (bytes >= 1024 && unit < units.length - 1) {
        bytes /= 1024;
        unit += 1;
    }
    return `${bytes.toFixed(unit && bytes < 10 ? 1 : 0)} ${units[unit]}`;
}

/** @param {string} at */
function ago(at) {
    const seconds = Math.max(0, Math.round((Date.now() - Date.parse(at)) / 1000));
    if (seconds < 120) return `${seconds} s`;
    return seconds < 7200 ? `${Math.floor(seconds / 60)} min` : `${Math.floor(seconds / 3600)} h`;
}

/** @param {number} us */
function span(us) {
    if (us < 1000) return "< 1 ms";
    return us < 10_000_000 ? `${grouped(Math.round(us / 1000))} ms` : `${grouped(Math.round(us / 1_000_000))} s`;
}

/**
 * The longest write of a shard, or of all.
 * @param {Record<string, Longest>} writes
 * @param {number} [shard]
 */
function longest(writes, shard) {
    const asked = Object.values(writes).filter((write) => shard === undefined || write.shard === shard);
    const [first] = asked.sort((one, other) => other.tookUs - one.tookUs);
    return first ? span(first.tookUs) : "–";
}

/** @param {Condition} condition */
function mood({ type, status, reason }) {
    if (type === "Progressing") return status === "True" ? "busy" : reason === "Settled" ? "good" : "busy";
    const isBad = ["Degraded", "DataLost", "CopiesDiffer"].includes(type) ? status === "True" : status !== "True";
    return isBad ? "bad" : "good";
}

/**
 * The conditions that have a name for people who are in a hurry.
 * @param {Status} status
 */
function conditions({ conditions }) {
    const short = conditions.filter(({ type, status }) => type === "Ready" || type === "Redundant" || (status === "True" && !["Progressing", "Reconciling", "Stalled"].includes(type)));
    return short.map((condition) => {
        const { type, status } = condition;
        const isGood = mood(condition) === "good";
        return make("li", { class: mood(condition), "data-key": type }, `${isGood ? "✓" : "✗"} ${status === "True" ? "" : "not "}${type}`);
    });
}

/**
 * What there is to say at present: what is wrong first. One line where all is well.
 * @param {Status} status
 */
function verdict({ conditions }) {
    const order = ["bad", "busy", "good"];
    const told = conditions.filter((condition) => condition.type === "Progressing" || mood(condition) === "bad");
    told.sort((one, other) => order.indexOf(mood(one)) - order.indexOf(mood(other)));
    return told.map((condition) => {
        const { type, reason, message } = condition;
        return make("p", { "data-key": type }, make("b", { class: mood(condition) }, reason), `: ${message}`);
    });
}

/**
 * The same in so few words that they change seldom: a screen reader says them whenever they do.
 * @param {Status} status
 */
function spoken({ conditions }) {
    const told = conditions.filter((condition) => condition.type === "Progressing" || mood(condition) === "bad");
    return told.map(({ reason }) => reason.replace(/\B[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`)).join(", ");
}

/** @param {Picture} picture */
function figures({ status, slots, members, longestWrites, traffic }) {
    const primaries = status.members.filter((member) => member.role === "Primary").flatMap((member) => members[member.name] ?? []);
    /** @param {(member: Seen) => number} figure */
    const sum = (figure) => primaries.reduce((total, member) => total + figure(member), 0);
    const clients = Object.values(members).reduce((total, member) => total + member.clients, 0);
    const isAsked = Object.keys(members).length > 0;
    // A shard that is being added has no slots yet, so no client misses it.
    const { wanted, serving } = status.shards;
    const present = new Set(slots.map(({ shard }) => shard)).size || wanted;
    const shown = [
        [present === wanted ? "shards served" : `shards served, scaling to ${wanted}`, `${serving}/${present}`],
        ["copies in sync", status.copies.summary],
        ["keys", isAsked ? grouped(sum((member) => member.keys)) : ""],
        ["data", isAsked ? size(sum((member) => member.usedBytes)) : ""],
        ...(status.compressionRatio ? [["compression", `${status.compressionRatio}×`]] : []),
        ...trafficFigures(traffic),
        ["connections", isAsked ? grouped(clients) : ""],
        ["longest write, last minute", longest(longestWrites)],
    ];
    return shown.map(([name = "", figure]) => make("div", { "data-key": name }, make("dt", {}, name), make("dd", {}, figure || "–")));
}

/**
 * A part of the bar that shows all slots.
 * @param {number} shard
 * @param {number} first
 * @param {number} last
 * @param {Move} [move]
 */
function part(shard, first, last, move) {
    const width = ((last - first + 1) / SLOTS) * 100;
    const target = move ? `; --target: ${colour(move.to)}` : "";
    const style = `width: ${width}%; --shard: ${colour(shard)}${target}`;
    const label = move ? `${shard}→${move.to}` : `${shard}`;
    return make("div", { style, class: move && "moving" }, width < label.length * 2 ? "" : label);
}

/** @param {Picture} picture */
function slots({ slots, status }) {
    const moves = (status.moves ?? []).map((move) => {
        const [first = 0, last = first] = move.slots.split("-").map(Number);
        return { move, first, last };
    });
    return slots.flatMap(({ shard, first, last }) => {
        const leaving = moves.filter(({ move, ...slots }) => move.from === shard && slots.first >= first && slots.last <= last);
        leaving.sort((one, other) => one.first - other.first);
        const parts = [];
        let next = first;
        for (const { move, first, last } of leaving) {
            if (first > next) parts.push(part(shard, next, first - 1));
            parts.push(part(shard, first, last, move));
            next = last + 1;
        }
        if (next <= last) parts.push(part(shard, next, last));
        return parts;
    });
}

/**
 * The number of a shard in its colour.
 * @param {number} shard
 * @param {boolean} isFilled
 */
function badge(shard, isFilled = true) {
    return make("span", { class: isFilled ? "shard" : "shard hollow", style: `--shard: ${colour(shard)}` }, `${shard}`);
}

/** @param {Picture} picture */
function shards({ slots, status, members, longestWrites, memoryMax }) {
    const numbers = new Set([...slots, ...status.members].flatMap(({ shard }) => shard ?? []));
    return [...numbers].sort((one, other) => one - other).map((shard) => {
        const held = status.members.filter((member) => member.shard === shard);
        const inSync = held.filter(({ name, state }) => members[name]?.inSync ?? state === "InSync").length;
        const primary = held.find(({ role }) => role === "Primary");
        const seen = primary && members[primary.name];
        const owned = slots.filter((owned) => owned.shard === shard);
        const ranges = owned.map(({ first, last }) => (first === last ? `${first}` : `${first}–${last}`)).join(", ");
        const isShort = inSync < status.copies.wanted;
        const share = seen && memoryMax ? [make("small", {}, ` ${Math.round((seen.usedBytes / memoryMax) * 100)}%`)] : [];
        return make(
            "tr",
            { "data-key": shard },
            make("th", { scope: "row" }, badge(shard)),
            make("td", {}, ranges || (slots.length ? "none" : "–")),
            make("td", { class: isShort ? (slots.length && !owned.length ? "busy" : "bad") : undefined }, isShort ? `${inSync} of ${status.copies.wanted}` : `${inSync}`),
            make("td", {}, seen ? grouped(seen.keys) : "–"),
            make("td", {}, seen ? size(seen.usedBytes) : "–", ...share),
            make("td", {}, longest(longestWrites, shard)),
        );
    });
}

/** @param {Bucket} bucket */
function bucket({ name, keys, usedBytes, memoryBytes }) {
    const cells = [grouped(keys), size(usedBytes), size(memoryBytes)].map((text) => make("td", {}, text));
    return make("tr", { "data-key": name }, make("th", { scope: "row" }, name), ...cells);
}

/**
 * @param {string} label
 * @param {number} done
 * @param {number} total
 */
function progress(label, done, total) {
    return make("progress", { "aria-label": label, max: Math.max(total, 1), value: Math.min(done, Math.max(total, 1)) });
}

/**
 * A name that goes on the next line rather than being parted at its hyphen.
 * @param {string} name
 */
function unbroken(name) {
    return make("span", { class: "unbroken" }, name);
}

/** @param {Picture} picture */
function changes({ status: { replacing, moves = [], members }, members: seen }) {
    const replaced = replacing.map(({ member, spare, reason, waitingFor }) => {
        const said = spare ? [unbroken(spare), " replaces ", unbroken(member)] : [unbroken(member), " will be replaced"];
        const title = make("b", {}, ...said);
        const sync = spare ? seen[spare]?.sync : undefined;
        const bar = sync ? [progress(`data of ${spare}`, sync.bytesDone, sync.bytesTotal)] : [];
        return make("li", { "data-key": member }, title, ` because ${REASONS[reason] ?? reason}. Waiting for ${waitingFor}.`, ...bar);
    });
    const moved = moves.map(({ slots, from, to, percent, secondsLeft }) => {
        const left = secondsLeft === undefined ? "" : `, about ${secondsLeft} s left`;
        const title = make("b", {}, `Migrating slots ${slots.replace("-", "–")} from shard ${from} to ${to}`);
        return make("li", { "data-key": `slots ${slots}` }, title, `: ${percent}%${left}.`, progress(`slots ${slots}`, percent, 100));
    });
    const retired = members.filter(({ state }) => state === "Lingering").map(({ name }) => {
        const why = " was replaced and is redirecting its remaining clients.";
        return make("li", { "data-key": name }, make("b", {}, name), why);
    });
    const all = [...replaced, ...moved, ...retired];
    return all.length ? all : [make("li", { class: "quiet" }, "Nothing.")];
}

/**
 * @param {MemberReport} report
 * @param {Seen | undefined} seen
 */
function member({ name, shard, role, state, lag, misplaced }, seen) {
    const [mood, text] = STATES[state] ?? ["", state];
    const sync = seen?.sync;
    const facts = [PARTS[seen?.part ?? ""], misplaced];
    if (sync) facts.push(`${size(sync.bytesDone)} of ${size(sync.bytesTotal)}`);
    else if (lag > 0) facts.push(`up to ${counted(lag, "write")} behind`);
    return make(
        "li",
        { class: "member", "data-key": name },
        shard === undefined ? make("span", {}) : badge(shard, role === "Primary"),
        make("span", {}, `${name} `, make("small", {}, ROLES[role] ?? role.toLowerCase())),
        make("span", { class: mood }, text),
        ...facts.flatMap((fact) => (fact ? make("small", {}, fact) : [])),
        ...(sync ? [progress(`data of ${name}`, sync.bytesDone, sync.bytesTotal)] : []),
    );
}

/** @param {Picture} picture */
function zones({ nodes, status, members }) {
    /** @type {Map<string, Map<string, {cordoned: boolean, reports: MemberReport[]}>>} */
    const places = new Map();
    /**
     * @param {string} zone
     * @param {string} node
     */
    const at = (zone, node) => {
        const inZone = places.get(zone) ?? new Map();
        places.set(zone, inZone);
        const found = inZone.get(node) ?? { cordoned: false, reports: [] };
        inZone.set(node, found);
        return found;
    };
    for (const node of nodes) at(node.zone, node.name).cordoned = node.cordoned;
    for (const report of status.members) at(report.zone ?? "", report.node ?? "").reports.push(report);
    return [...places].sort(byName).map(([zone, inZone]) => {
        const drawn = [...inZone].sort(byName).map(([node, { cordoned, reports }]) => {
            reports.sort((one, other) => (one.shard ?? SLOTS) - (other.shard ?? SLOTS));
            const name = make("h4", {}, node || "not scheduled", ...(cordoned ? [make("span", { class: "busy" }, " · cordoned")] : []));
            const held = reports.map((report) => member(report, members[report.name]));
            const list = held.length ? make("ul", {}, ...held) : make("small", {}, "no members");
            return make("div", { class: cordoned ? "node cordoned" : "node", "data-key": node }, name, list);
        });
        return make("div", { class: "zone", "data-key": zone }, make("h3", {}, zone || "no zone"), ...drawn);
    });
}

/**
 * What has no name yet comes last.
 * @param {[string, unknown]} one
 * @param {[string, unknown]} other
 */
function byName([one], [other]) {
    return Number(!one) - Number(!other) || one.localeCompare(other, "en", { numeric: true });
}

/** @param {Picture} picture */
function draw(picture) {
    const { name, address, status, notes, missing } = picture;
    const isWrong = status.conditions.some((condition) => mood(condition) === "bad");
    document.title = `${isWrong ? "✗ " : ""}${name} · Ringmaster`;
    fill(place("name"), [name]);
    fill(place("address"), [address]);
    fill(place("conditions"), conditions(status));
    fill(place("verdict"), verdict(status));
    fill(place("spoken"), [spoken(status)]);
    fill(place("figures"), figures(picture));
    fill(place("slots"), slots(picture));
    fill(place("shards"), shards(picture));
    fill(place("buckets"), picture.buckets.map(bucket));
    place("buckets-section").hidden = !picture.buckets.length;
    fill(place("curves"), hitCurves(picture.traffic));
    place("curves-section").hidden = !picture.traffic.rates;
    fill(place("changes"), changes(picture));
    fill(place("zones"), zones(picture));
    const told = notes.map(({ text, at }) => make("li", { "data-key": `${at} ${text}` }, make("time", { datetime: at }, ago(at)), make("span", {}, text)));
    fill(place("notes"), told.reverse());
    fill(place("missing"), missing.map((what) => make("li", {}, what)));
}

async function look() {
    const silence = place("silence");
    try {
        const answer = await fetch("picture.json");
        if (!answer.ok) throw new Error(await answer.text());
        draw(await answer.json());
        silence.hidden = true;
        document.querySelector("main")?.removeAttribute("hidden");
    } catch (error) {
        fill(silence, [`This page is out of date: the server did not respond (${error}).`]);
        silence.hidden = false;
    }
    setTimeout(look, EVERY_MS);
}

look();
