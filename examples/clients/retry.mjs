// A client that follows Retry-After: up to five attempts, and no wait of more than two minutes.
// Run it: node retry.mjs URL KEY

async function get(url, key) {
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(url, { headers: { "X-API-Key": key } });
    if (response.status !== 429 && response.status !== 503) return response;
    const seconds = Number(response.headers.get("Retry-After")) || 1;
    if (attempt === 5 || seconds > 120) return response;
    await response.body?.cancel();
    await new Promise((resolve) => setTimeout(resolve, seconds * 1000));
  }
}

console.log((await get(process.argv[2], process.argv[3])).status);
