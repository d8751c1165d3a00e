// @ts-check
// The request rate, and a curve of the hit ratio by memory for the cluster and for each bucket.

/**
 * @typedef {{lookupsPerSecond: number, hitRatio: number, estimates: number[] | null, isWarming: boolean}} HitCurve
 * @typedef {{rates: {requests: number, hits: number, misses: number} | null, curves: Record<string, HitCurve>}} Traffic
 */

const MEMORY_LABELS = ["half", "now", "2×", "4×"];
const CHART = { width: 240, height: 120, side: 26, top: 18, bottom: 26 };
/** The vertical axis spans at least this much, so that a small gain looks small. */
const RATIO_SPAN_MIN = 0.2;

/** @param {number} ratio */
function percent(ratio) {
    return `${(ratio * 100).toFixed(1)}%`;
}

/** @param {Traffic} traffic */
function trafficFigures({ rates }) {
    const lookups = rates ? rates.hits + rates.misses : 0;
    return [
        ["requests per second", rates ? grouped(rates.requests) : ""],
        ["hit ratio", rates && lookups ? percent(rates.hits / lookups) : ""],
    ];
}

/**
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {(Node | string)[]} content
 */
function shape(tag, attributes, ...content) {
    return configure(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, content);
}

/** @param {number[]} ratios one for each of `MEMORY_LABELS` */
function chart(ratios) {
    const { width, height, side, top, bottom } = CHART;
    const low = Math.min(...ratios);
    const span = Math.max(Math.max(...ratios) - low, RATIO_SPAN_MIN);
    const points = ratios.map((ratio, index) => ({
        ratio,
        label: MEMORY_LABELS[index] ?? "",
        x: side + (index * (width - 2 * side)) / (ratios.length - 1),
        y: Math.round(height - bottom - ((ratio - low) / span) * (height - top - bottom)),
    }));
    const marks = points.flatMap(({ ratio, label, x, y }) => [
        shape("circle", { cx: x, cy: y, r: 3.5, class: label === "now" ? "measured" : "" }),
        shape("text", { x, y: y - 8 }, percent(ratio)),
        shape("text", { x, y: height - 4, class: "axis" }, label),
    ]);
    const line = shape("polyline", { points: points.map(({ x, y }) => `${x},${y}`).join(" ") });
    const spoken = points.map(({ ratio, label }) => `${label}: ${percent(ratio)}`).join(", ");
    return shape("svg", { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": spoken }, line, ...marks);
}

/** @param {Traffic} traffic */
function hitCurves({ curves }) {
    const drawn = Object.entries(curves).map(([name, { lookupsPerSecond, hitRatio, estimates, isWarming }]) => {
        const rate = make("small", {}, ` ${counted(Math.round(lookupsPerSecond), "lookup")} per second`);
        const body = estimates
            ? chart([...estimates.slice(0, 1), hitRatio, ...estimates.slice(1)])
            : make("p", { class: "quiet" }, `${percent(hitRatio)} now. Too little traffic for an estimate.`);
        const note = estimates && isWarming ? [make("small", {}, "Still warming up: more memory may give more.")] : [];
        return make("figure", { "data-key": name }, make("figcaption", {}, name ? `Bucket ${name}` : "Cluster", rate), body, ...note);
    });
    return drawn.length ? drawn : [make("p", { class: "quiet" }, "No recent lookups.")];
}
