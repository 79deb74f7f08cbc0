// Searches log lines. It also runs as a worker, because only a worker can be stopped in a slow regular expression.

const MARKS_PER_LINE = 20;

/** For each text: the `[start, end]` of its matches, or null if it has none. */
export function findMatches(source, texts) {
  const pattern = new RegExp(source, "gi");
  return texts.map((text) => {
    const ranges = [];
    for (const match of text.matchAll(pattern)) {
      ranges.push([match.index, match.index + match[0].length]);
      if (ranges.length === MARKS_PER_LINE) break;
    }
    return ranges.length ? ranges : null;
  });
}

if (!globalThis.document) {
  globalThis.onmessage = ({ data }) => postMessage(findMatches(data.source, data.texts));
  postMessage(null); // it is ready
}
