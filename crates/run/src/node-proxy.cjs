// Sends a Node.js program's connections to model hosts through the proxy of `haltgate run`.
//
// NODE_USE_ENV_PROXY has no effect before Node.js 22.21, nor on HTTP/2 or on a library that has its
// own agent. All of those open their connections with `tls.connect`.
"use strict";

// Libraries such as nock later replace these exports with versions that fail on CONNECT.
const { Agent, request } = require("http");
const { isIP } = require("net");
const { Duplex } = require("stream");
const tls = require("tls");

// `haltgate run` fills in the patterns, separated by commas.
const patterns = "MODEL_HOSTS";
// Deno also loads this script. It follows HTTPS_PROXY itself, and may forbid reading the variable.
const proxyUrl = typeof Deno === "undefined" && process.env.HTTPS_PROXY;

if (proxyUrl) {
  const alternatives = patterns.replace(/\./g, "\\.").replace(/\*/g, "[\\w-]*").replace(/,/g, "|");
  const modelHosts = new RegExp(`^(${alternatives})\\.?$`, "i");
  // The SDK's proxy connects on behalf of the program, and must take the same route.
  globalThis[Symbol.for("haltgate.runProxyFor")] = (host) => (modelHosts.test(host) ? proxyUrl : "");
  const connect = tls.connect;
  tls.connect = function (...args) {
    const options = { ...args.find((argument) => argument && typeof argument === "object") };
    if (typeof args[0] !== "object") options.port = options.port || args[0];
    if (typeof args[1] === "string") options.host = options.host || args[1];
    // A library with its own DNS cache connects to an address, and names the host only for TLS.
    const host = isIP(options.host) ? options.servername : options.host;
    // A caller that supplies the socket has already connected to a proxy.
    if (options.socket || !modelHosts.test(host)) return connect.apply(this, args);

    const tunnel = new Tunnel(`${host}:${options.port || 443}`);
    const listener = args.find((argument) => typeof argument === "function");
    const socket = connect({ ...options, socket: tunnel }, listener);
    // `connect` ignores this option if it is given a socket.
    if (options.timeout) socket.setTimeout(options.timeout);
    // An idle connection in a pool must not keep the process running.
    for (const method of ["ref", "unref"]) {
      socket[method] = () => {
        if (tunnel.socket) tunnel.socket[method]();
        else tunnel.request.once("connect", () => tunnel.socket[method]());
        return socket;
      };
    }
    return socket;
  };
  // An earlier preloaded script may have imported `connect` by name.
  require("module").syncBuiltinESMExports();
}

/** A connection through the proxy. It holds back its writes until the proxy has accepted it. */
class Tunnel extends Duplex {
  constructor(target) {
    super();
    const { hostname, port, username, password } = new URL(proxyUrl);
    const credentials = Buffer.from(`${username}:${password}`).toString("base64");
    const headers = { host: target, "proxy-authorization": `Basic ${credentials}` };
    const agent = new Agent();
    this.cork();
    this.request = request({ hostname, port, method: "CONNECT", path: target, headers, agent });
    this.request.on("error", (error) => this.destroy(error));
    this.request.on("connect", ({ statusCode }, socket) => {
      this.socket = socket.setNoDelay();
      socket.on("error", (error) => this.destroy(error));
      if (statusCode !== 200) {
        this.destroy(new Error(`the proxy of \`haltgate run\` returned status ${statusCode}`));
        return;
      }
      socket.on("data", (data) => this.push(data) || socket.pause());
      socket.on("end", () => this.push(null));
      this.uncork();
    });
    this.request.end();
  }

  _read() {
    if (this.socket) this.socket.resume();
  }

  _write(data, _encoding, done) {
    // `end` uncorks the stream even if the proxy has not answered.
    if (this.socket) this.socket.write(data, done);
    else this.destroy();
  }

  _final(done) {
    if (this.socket) this.socket.end();
    done();
  }

  _destroy(error, done) {
    (this.socket || this.request).destroy();
    done(error);
  }
}
