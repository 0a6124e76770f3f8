// Values as text.

export function span(seconds) {
  if (seconds == null || !isFinite(seconds)) return "–";
  const s = Math.abs(seconds);
  if (s < 0.0005) return "0 s";
  if (s < 1) return `${Math.round(s * 1000)} ms`;
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 120) return `${Math.round(s)} s`;
  if (s < 7200) return `${Math.round(s / 60)} min`;
  if (s < 172800) return `${Math.round(s / 3600)} h`;
  if (s < 730 * 86400) return `${Math.round(s / 86400)} d`;
  return `${Math.round(s / 31557600)} y`;
}

/** Seconds from `now`, which is the principal's time in milliseconds, to a timestamp of the API. */
export const left = (time, now) => (time ? (Date.parse(time) - now) / 1000 : null);
export const ago = (time, now) => `${span(left(time, now))} ago`;
export const until = (seconds) => (seconds == null ? "–" : seconds < 0 ? `${span(seconds)} ago` : `in ${span(seconds)}`);
export const expires = (seconds) => `${seconds < 0 ? "expired" : "expires"} ${until(seconds)}`;

export const number = new Intl.NumberFormat("en").format;
export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const dotted = (...parts) => parts.filter(Boolean).join(" · ");

/** Abbreviates commits and OCI digests. A multi-source Application has several revisions, separated by commas. */
export const shortRevision = (revision) => revision.split(",").map((it) => it.replace(/^(?:sha256:)?([0-9a-f]{7})[0-9a-f]{33,}$/, "$1")).join(", ");
