// The JavaScript program of test_open_requests.py, which describes its interface.

const [action, options] = process.argv.slice(2);
if (options !== "null") {
  const { init } = await import("../../../sdk/typescript/dist/index.js");
  const { budget_usd: budgetUsd, data_dir: dataDir, guard_file: guardFile } = JSON.parse(options);
  await init({ budgetUsd, dataDir, guardFile });
}
console.log(String(process.pid));
if (action === "call") {
  console.log(await (await ask()).text());
} else if (action === "close-stream") {
  for await (const _ of (await ask(true)).body) break;
  process.stdin.resume();
} else {
  await Promise.all(Array.from({ length: 20 }, () => ask()));
}

function ask(stream = false) {
  const messages = [{ role: "user", content: "Hello" }];
  return fetch(`${process.env.OPENAI_BASE_URL}/chat/completions`, {
    method: "POST",
    headers: { authorization: "Bearer not-a-key", "content-type": "application/json" },
    body: JSON.stringify({ model: "gpt-4o", messages, stream }),
  });
}
