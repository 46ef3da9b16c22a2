// The arithmetic behind the charts, without any drawing.
import { byteUnit } from './words.js';

export const hasValues = (column) => Boolean(column?.some((value) => value !== null));

/** An exponential moving average without bias towards its first value. It starts anew at each index in `breaks`. */
export function smoothed(column, weight, breaks = []) {
  let sum = 0;
  let total = 0;
  return column.map((value, index) => {
    if (breaks.includes(index)) {
      sum = 0;
      total = 0;
    }
    if (value === null) return null;
    sum = weight * sum + value;
    total = weight * total + 1;
    return sum / total;
  });
}

/** The range of a y axis. A flat line gets room around it, and a share stays within 0 and 1. */
export function axisRange(min, max, unit) {
  if (min === null) return [0, 1];
  if (unit === 'count') return [0, max + 1];
  const size = Math.max(Math.abs(min), Math.abs(max));
  if (size < 1e-12) return [0, 1];
  const margin = 0.1 * (max - min > 1e-4 * size ? max - min : size);
  return [
    min < 0 ? min - margin : Math.max(0, min - margin),
    unit === '%' && max <= 1 ? Math.min(1, max + margin) : max + margin,
  ];
}

/** Labels for evenly spaced ticks, with the fewest digits that state each one exactly. */
export function tickLabels(ticks, unit) {
  const largest = Math.max(...ticks.map(Math.abs));
  const [unitBytes, unitName] = byteUnit(largest);
  const [divisor, suffix] = { '%': [0.01, '%'], 'bytes/s': [unitBytes, ` ${unitName}/s`] }[unit] ?? [1, ''];
  const values = ticks.map((tick) => tick / divisor);
  const isExtreme = largest / divisor < 1e-3 || largest / divisor >= 1e6;
  const write = (value, digits) => (!value ? '0' : isExtreme ? value.toExponential(digits) : value.toFixed(digits));
  const tolerance = Math.abs((values[1] ?? 0) - values[0]) / 100;
  let digits = 0;
  while (digits < 12 && values.some((value) => Math.abs(write(value, digits) - value) > tolerance)) digits += 1;
  return values.map((value) => write(value, digits) + suffix);
}

/** The time of each step. Learners' clocks may disagree, and an axis must not run backwards. */
export function timesOf(curve) {
  let latest = curve.at?.find((at) => at !== null) ?? 0;
  return curve.t.map((_, index) => {
    latest = Math.max(latest, curve.at?.[index] ?? latest);
    return latest;
  });
}
