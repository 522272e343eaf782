// Next.js calls this function once when a server starts.
export async function register() {
  if (process.env.NEXT_RUNTIME !== "nodejs") return;
  const haltgate = await import("haltgate");
  // This is the total for all requests.
  await haltgate.init({ budgetUsd: "1.00" });
}
