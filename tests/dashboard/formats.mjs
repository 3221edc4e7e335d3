// Checks that sizes and durations are written as in the CLI's tests. It runs in the page, and returns the wrong ones.

export async function checkFormats() {
  const { duration, exactDuration, memory, size } = await import(new URL('format.js', document.querySelector('script').src));
  const DAY = 86_400_000;
  return [
    [size(0), '0B'], [size(4_261_550), '4.26MB'], [size(48e6), '48MB'], [memory(512 * 2 ** 20), '512MiB'], [memory(25e9), '23.28GiB'],
    [duration(-5), 'Less than a second'], [duration(1000), '1 second'], [duration(60_000), 'About a minute'], [duration(3_599_000), '59 minutes'],
    [duration(3_600_000), 'About an hour'], [duration(2 * DAY), '2 days'], [duration(14 * DAY), '2 weeks'], [duration(60 * DAY), '2 months'],
    [duration(800 * DAY), '2 years'], [exactDuration(500), '500ms'], [exactDuration(90_000), '1m30s'], [exactDuration(3_600_000), '1h0m0s'],
  ].filter(([actual, expected]) => actual !== expected);
}
