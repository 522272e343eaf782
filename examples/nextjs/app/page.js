"use client";

import { useState } from "react";

export default function Chat() {
  const [messages, setMessages] = useState([]);

  async function send(event) {
    event.preventDefault();
    const history = [...messages, { role: "user", content: event.target.text.value }];
    event.target.reset();
    setMessages(history);
    const body = JSON.stringify({ messages: history });
    const response = await fetch("/api/chat", { method: "POST", body });
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let content = "";
    for (let part = await reader.read(); !part.done; part = await reader.read()) {
      content += part.value;
      setMessages([...history, { role: "assistant", content }]);
    }
  }

  return (
    <form onSubmit={send}>
      {messages.map(({ role, content }, index) => (
        <p key={index}>
          <b>{role}:</b> {content}
        </p>
      ))}
      <input name="text" aria-label="Message" required /> <button>Send</button>
    </form>
  );
}
