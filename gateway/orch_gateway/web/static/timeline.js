// A chart of tasks and curves on one time axis, so that an OOM kill appears above the curve that led to it.
import { MINUTE_MS, clock, logsDuring, plural, recentTime, weekday } from "./format.js";
import { now } from "./state.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "./vendor/preact.js";

// Heights in pixels, and the width of a character.
const LANE = 20;
const PLOT = 84;
const GAP = 26;
const AXIS = 18;
const CHARACTER = 6;
/** Room for the number of a replica, which charts without lanes also leave, so that their axes line up. */
const MARGIN = 2 * CHARACTER + 14;
const BARS = {
  running: "task runs",
  failing: "fails requests",
  starting: "starting",
  restarting: "restarting",
  unreachable: "unreachable",
  finished: "ended",
  failed: "failed",
};
const TICK_MINUTES = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880];
const ARROWS = { ArrowLeft: -1, ArrowDown: -1, ArrowRight: 1, ArrowUp: 1 };
const KEYS = { ...ARROWS, PageDown: -10, PageUp: 10, Home: -Infinity, End: Infinity };

/**
 * A chart over time. The pointer or the arrow keys select a step, whose values are shown and announced. After a click
 * or a key, the step stays selected, and a link leads to its logs.
 * @param period `{since, step, steps}` in milliseconds.
 * @param plots `{label, format, base, least, limit, limitName, isComparison, lines}`. The axis reaches at least
 *   `least`. A comparison always states all its values. A line is `{name, short, look, isArea, first, values}`,
 *   and a value may be null.
 * @param lanes `{name, bars: [{id, started, ended, state, text, reason, title}]}`.
 * @param marks `{at, text, isRollback}`, newest first.
 * @param logsOf The name of the stack or service whose logs the chart links to, if any.
 */
export function Timeline({ period, plots, lanes, marks, logsOf }) {
  const box = useRef();
  const [width, setWidth] = useState(900);
  const [hovered, hover] = useState(null);
  // The middle of the chosen step. It is a time, because the steps move on while the chart is shown.
  const [chosenAt, setChosenAt] = useState(null);
  useLayoutEffect(() => {
    const observer = new ResizeObserver(([entry]) => requestAnimationFrame(() => setWidth(entry.contentRect.width)));
    observer.observe(box.current);
    setWidth(box.current.clientWidth);
    return () => observer.disconnect();
  }, []);
  const { since, step, steps } = period;
  const left = Math.max(MARGIN, ...lanes.map((lane) => Math.min(lane.name.length, 12) * CHARACTER + 14));
  const x = (time) => left + Math.max(0, Math.min(1, (time - since) / (step * steps))) * (width - 1 - left);
  const axis = useMemo(() => ({ since, step, left, right: width - 1, x }), [period, left, width]);
  const top = marks.length ? 16 : 2;
  const plotTop = (index) => top + lanes.length * LANE + GAP + index * (PLOT + GAP);
  const bottom = plotTop(plots.length) - GAP;
  const chosen = chosenAt >= since ? Math.min(Math.floor((chosenAt - since) / step), steps - 1) : null;
  const selected = hovered ?? chosen;
  const index = Math.min(selected ?? steps, steps - 1);
  const time = since + index * step;
  const cursor = selected !== null && cursorAt(time, axis);
  const logs = logsOf && chosen !== null && logsDuring(logsOf, since + chosen * step, step);

  function stepAt(event) {
    const share = (event.clientX - box.current.getBoundingClientRect().left - left) / (width - left);
    return share >= 0 && share < 1 ? Math.floor(share * steps) : null;
  }
  function choose(next) {
    hover(null);
    setChosenAt(next === null ? null : since + (next + 0.5) * step);
  }
  function press(event) {
    if (!(event.key in KEYS)) return;
    event.preventDefault();
    choose(Math.max(0, Math.min(steps - 1, index + KEYS[event.key])));
  }
  const failures = lanes.flatMap(({ name, bars }) =>
    bars.filter((bar) => bar.state === "failed" && bar.ended > since).map((bar) => ({ ...bar, name })),
  );
  const shownMarks = marks.filter(({ at }) => at > since);
  const spoken = [
    recentTime(time, true),
    ...marks.filter(({ at }) => at >= time && at < time + step).map(({ text }) => text),
    ...plots.map((plot) => `${plot.label}: ${readout(plot, index, true) || "no reading"}`),
    ...failures
      .filter(({ ended }) => ended >= time && ended < time + step)
      .map((bar) => `replica ${bar.name} failed: ${bar.reason}`),
  ];
  const peaks = plots.map((plot) => `${plot.label}: at most ${plot.format(highest(plot))}.`);
  return html`<p class="sr">${peaks.join(" ")} ${lanes.length > 0 && `${plural(failures.length, "task")} failed.`}</p>
    <div class="timeline" ref=${box} tabindex="0" role="slider" aria-label="Time in the chart"
      aria-valuemin="0" aria-valuemax=${steps - 1} aria-valuenow=${index} aria-valuetext=${spoken.join("; ")}
      onpointermove=${(event) => hover(stepAt(event))} onpointerup=${(event) => choose(stepAt(event))}
      onpointerleave=${() => hover(null)} onkeydown=${press}>
      <svg width=${width} height=${bottom + AXIS} aria-hidden="true">
        <${Ticks} axis=${axis} span=${step * steps} cursor=${cursor} top=${top} bottom=${bottom} />
        ${lanes.map((lane, row) => html`<${Lane} key=${lane.name} lane=${lane} axis=${axis} y=${top + row * LANE} />`)}
        <${Marks} marks=${shownMarks} axis=${axis} bottom=${bottom} />
        ${plots.map((plot, row) => html`<${Plot} plot=${plot} axis=${axis} y=${plotTop(row)} index=${index} />`)}
        ${cursor && html`<${Cursor} cursor=${cursor} top=${top} bottom=${bottom} />`}
      </svg>
    </div>
    <${Legend} plots=${plots} lanes=${lanes} marks=${shownMarks} since=${since} />
    ${logsOf && html`<p class="to-logs dim">
      ${logs ? html`<a href=${logs.href}>Logs of ${logs.text}</a>` : "Select a moment in the chart to see its logs."}
    </p>`}`;
}

/** The chart's legend, with samples in the chart's own styles. */
function Legend({ plots, lanes, marks, since }) {
  const samples = new Map();
  const lines = plots.flatMap((plot) => plot.lines).sort((a, b) => !a.look - !b.look);
  for (const { name, look, isArea } of lines) {
    samples.set(look ? name : "others", html`<path d=${isArea ? "M1 2h16v8H1z" : "M1 6h16"} class="curve ${look}" />`);
  }
  const bars = lanes.flatMap((lane) => lane.bars).filter(({ ended }) => !ended || ended > since);
  const bar = ([state, text]) => [text, html`<g class="life ${state}"><rect y="1" width="18" height="10" rx="2" /></g>
    ${state === "failed" && html`<path d="M10 2.5l7 7m0-7l-7 7" class="cross" />`}`];
  const states = Object.entries(BARS).filter(([state]) => bars.some((each) => each.state === state));
  const mark = (kind) => [kind, html`<path d="M12 0v12" class=${kind} />`];
  const entries = [...samples, ...states.map(bar), ...[...new Set(marks.map(markKind))].sort().map(mark)];
  const entry = ([text, sample]) =>
    html`<li><svg width="18" height="12" aria-hidden="true">${sample}</svg>${text}</li>`;
  return html`<ul class="timeline key" aria-label="Legend">${entries.map(entry)}</ul>`;
}

const markKind = (mark) => (mark.isRollback ? "rollback" : "release");

function Ticks({ axis: { since, left, right, x }, span, cursor, top, bottom }) {
  const fits = (minutes) => span / (minutes * MINUTE_MS) <= Math.max(minutes < 1440 ? 4 : 7, right / 90);
  const every = TICK_MINUTES.find(fits) ?? TICK_MINUTES.at(-1);
  // Count in local time from midnight, so that days begin on a tick even if the clocks change within the week.
  const start = new Date(since);
  const first = Math.ceil((start.getHours() * 60 + start.getMinutes()) / every) * every;
  const tick = (_, count) => new Date(since).setHours(0, first + count * every, 0, 0);
  const label = (time) => (clock(time, false) === "00:00" ? weekday(time) : clock(time, false));
  const isCovered = (time) => cursor && Math.abs(x(time) - cursor.middle) < cursor.half + 22;
  return Array.from({ length: span / (every * MINUTE_MS) + 2 }, tick)
    .filter((time) => x(time) > left + 16 && x(time) < right - 18)
    .map(
      (time) => html`<path d="M${x(time)} ${top}V${bottom}" class="grid" />
        ${!isCovered(time) && html`<text x=${x(time)} y=${bottom + 14} text-anchor="middle">${label(time)}</text>`}`,
    );
}

/** Returns the position of the cursor's line, and the text, middle and half width of its label. */
function cursorAt(time, { step, right, x }) {
  const text = recentTime(time, step % MINUTE_MS > 0);
  const half = text.length * 3.5 + 2;
  const line = x(time + step / 2);
  return { line, text, half, middle: Math.max(half, Math.min(right - half, line)) };
}

function Cursor({ cursor: { line, text, middle }, top, bottom }) {
  return html`<path d="M${line} ${top}V${bottom}" class="cursor" />
    <text x=${middle} y=${bottom + 14} text-anchor="middle" class="value">${text}</text>`;
}

/**
 * Draws the lines of releases and rollbacks. A label shifts for a newer one, or is dropped if it would miss its line.
 */
function Marks({ marks, axis: { right, x }, bottom }) {
  let taken = right;
  return marks.map((mark) => {
    const { at, text } = mark;
    const half = (text.length * CHARACTER) / 2;
    const middle = Math.max(half, Math.min(taken - half, x(at)));
    const fits = middle + half <= taken && x(at) <= taken + CHARACTER;
    if (fits) taken = middle - half - CHARACTER;
    return html`<path d="M${x(at)} 12V${bottom}" class=${markKind(mark)} />
      ${fits && html`<text x=${middle} y="9" text-anchor="middle">${text}</text>`}`;
  });
}

function Lane({ lane, axis: { since, left, right, x }, y }) {
  const bars = lane.bars.filter(({ ended }) => !ended || ended > since);
  function life(bar) {
    const length = x(bar.ended || now.value) - x(bar.started);
    return html`<g class="life ${bar.state}" key=${bar.id} data-task=${bar.id}>
      ${bar.title && html`<title>${bar.title}</title>`}
      <rect x=${Math.min(x(bar.started), right - 2)} y=${y + 3} width=${Math.max(2, length - 1)} height="14" rx="2" />
      ${length > bar.text.length * CHARACTER + 12 && html`<text x=${x(bar.started) + 7} y=${y + 14}>${bar.text}</text>`}
    </g>`;
  }
  const cross = (bar) => `M${Math.min(x(bar.ended) - 4, right - 7)} ${y + 6}l7 7m0-7l-7 7`;
  return html`<text x=${left - 8} y=${y + 14} text-anchor="end">${lane.name.slice(-12)}</text>
    ${bars.map(life)}
    <path class="cross" d=${bars.filter((bar) => bar.state === "failed").map(cross).join("")} />`;
}

const highest = (plot) => plot.lines.reduce((most, line) => Math.max(most, ...line.values), 0);

function readout(plot, index, hasRoom) {
  const nameOf = ({ name, short = name }) => (hasRoom ? name : short);
  const all = plot.lines.map((line) => ({ name: nameOf(line), value: line.values[index - line.first] ?? null }));
  const found = all.filter(({ value }) => value !== null);
  const text = ({ name, value }) => `${name}: ${plot.format(value)}`;
  if (plot.isComparison || found.length <= (hasRoom ? 4 : 1)) return found.map(text).join(" · ");
  const [most] = found.sort((a, b) => b.value - a.value);
  return `highest: ${plot.format(most.value)} (${most.name})`;
}

function Plot({ plot, axis, y, index }) {
  const { since, step, left, right, x } = axis;
  // A limit far above the curves would flatten them.
  const limit = plot.limit < 8 * highest(plot) ? plot.limit : 0;
  const most = Math.max(limit, highest(plot), plot.least ?? 0.02) * 1.06;
  const height = (value) => (y + PLOT - (value / most) * PLOT).toFixed(1);
  function path({ first, values, isArea, started = 0, ended = Infinity }) {
    const time = (count) => Math.max(started, Math.min(ended, since + (first + count + 0.5) * step));
    const point = (value, count) => `${x(time(count)).toFixed(1)} ${height(value)}`;
    if (isArea) return `M${point(0, 0)}L${values.map(point).join(" ")} ${point(0, values.length - 1)}z`;
    // A line starts with a dash, so that a lone value shows.
    const draw = (at, isFirst) => (isFirst ? `M${at}m-3 0h3` : `L${at}`);
    return values.map((value, n) => (value === null ? "" : draw(point(value, n), values[n - 1] == null))).join("");
  }
  const paths = useMemo(() => plot.lines.map(path), [plot, axis, y]);
  // Without a limit, the grid line is at a round value.
  const unit = plot.base ** Math.floor(Math.log(most * 0.8) / Math.log(plot.base));
  const level = limit || unit * [5, 2, 1].find((factor) => factor * unit <= most * 0.8 || factor === 1);
  const isLimit = limit && plot.limitName === "limit";
  const limitText = `${plot.limitName} ${plot.format(plot.limit || 0)}`;
  return html`<g class="plot">
    <path d="M${left} ${y + PLOT}H${right}" class="grid" />
    <path d="M${left} ${height(level)}H${right}" class=${isLimit ? "limit" : "grid"} />
    ${paths.map((d, row) => html`<path d=${d} class="curve ${plot.lines[row].look}" />`)}
    <text x=${left + 4} y=${height(level)} dy="12" class=${isLimit ? "warning" : null}>
      ${limit ? limitText : plot.format(level)}
    </text>
    <text x=${left} y=${y - 8}>
      <tspan class="label">${plot.label}</tspan>${plot.limit > 0 && !limit && right > 600 && ` ${limitText}`}
    </text>
    <text x=${right} y=${y - 8} class="value" text-anchor="end">${readout(plot, index, right > 600)}</text>
  </g>`;
}
