/** The options of a client. */
export interface HaltgateOptions {
  /** The URLs of the nodes, as an array or separated by commas: `https://…` or `unix:///PATH`. */
  endpoints: string | readonly string[];
  /** The agent's API key, or a JWT of a trusted issuer. The alternatives are a file and `cert`. */
  apiKey?: string | undefined;
  /** The path of a file that contains the API key or the JWT. It is read for each request. */
  apiKeyFile?: string | undefined;
  /** The CA certificate of the nodes, as a path or PEM text. The default is Node's trust store. */
  ca?: string | undefined;
  /** The client certificate, as a path or PEM text. */
  cert?: string | undefined;
  /** The client certificate's unencrypted private key, as a path or PEM text. */
  key?: string | undefined;
  /**
   * A replacement for `fetch`, for example to trace requests. It must pass its second argument on,
   * because `dispatcher` in it supplies the certificates, the Unix socket and the proxy.
   */
  fetch?: typeof globalThis.fetch | undefined;
  /**
   * The time limit for obtaining a verdict, including retries on other nodes. The default is 10
   * seconds. The client waits for a slow node, but leaves one that is silent for 30% of this time.
   * An ALLOW may be 500 ms old, counted from the node's last check of the kill switch. If this
   * option is set, it may be as old as a quarter of the timeout, so a longer timeout can delay the
   * kill switch.
   */
  timeoutMs?: number | undefined;
}
