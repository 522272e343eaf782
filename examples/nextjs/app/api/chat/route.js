import { openai } from "@ai-sdk/openai";
import { streamText } from "ai";
import * as haltgate from "haltgate";

export async function POST(request) {
  const { messages } = await request.json();
  // The run lasts until the body of the response has ended.
  return haltgate.run({ budgetUsd: "0.50" }, () => {
    const { fullStream } = streamText({ model: openai("gpt-4o"), messages, onError() {} });
    const text = new TransformStream({
      transform(part, stream) {
        if (part.type === "text-delta") stream.enqueue(part.text);
        if (part.type !== "error") return;
        if (!(part.error instanceof haltgate.Denied)) throw part.error;
        stream.enqueue(`[Stopped: ${part.error.reason}]`);
      },
    });
    const body = fullStream.pipeThrough(text).pipeThrough(new TextEncoderStream());
    return new Response(body, { headers: { "content-type": "text/plain; charset=utf-8" } });
  });
}
