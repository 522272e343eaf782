/** Decides which requests go to the proxy, and which session pays for them. */

import { current } from "../local/current.js";
import type { Session } from "../session.js";
import { configuredUrl } from "./proxy.js";
import { isUnder, namedProvider, providerById, providerOfHost, READS, route } from "./routes.js";
import { routeOnOwnHost } from "./routes.js";
import { currentStep, type ModelStep } from "./step.js";

// The providers' SDKs identify themselves in the header `user-agent` or `x-amz-user-agent`.
const SDK_USER_AGENT = /(OpenAI|Anthropic)\w*\/JS |google-genai-sdk\/|api\/bedrock-runtime/;
// On an unknown host, only a model API has the first paths, and many other APIs have the second.
const DISTINCTIVE_PATH = /\/openai\/deployments\/|:\w+Contents?$|\/converse(-stream)?$/;
const COMMON_PATH = /(?<!\/v1|\/chat)\/completions$|(?<!\/v1)\/messages$/;
// Paths of model APIs that cannot be metered. An unrelated service can use the same paths, so on an
// unknown server they cause only a warning.
const UNSUPPORTED_MODEL_PATHS = [
  /\/(v1|openai)\/((messages\/)?batches|batch\/jobs|threads\/([^/]+\/)?runs)$/,
  /(\/(fine_tuning\/jobs|fine-tunes|tunedModels|rerank)|:batchGenerateContent)$/,
];

/** Who pays for a request. A wrapped client has its own. */
export interface Payer {
  session: Session;
  subagent?: string | undefined;
  /** The ID of the provider, if the application has named it. */
  provider?: string | undefined;
}

/** A request that belongs to the proxy, as far as its method, URL and headers show. */
export interface Target extends Payer {
  method: string;
  url: URL;
  step: ModelStep | undefined;
  isFree: boolean;
  /** Whether only the path suggests that the server has models. */
  isGuess: boolean;
  /** Returns the model that the body names, if it is known. */
  model(): unknown;
}

/** Returns the session to which `init` charges model requests, if any. */
function meteredSession(): Session | undefined {
  const run = current.run.getStore() ?? current.root;
  return run?.runtime.metersModels ? run.session : undefined;
}

/** Returns the target of a request, unless it is sent directly. `headers` lists them as text. */
export function findTarget(
  method: string,
  address: string,
  headers: () => string,
  wrapped?: Payer,
): Target | undefined {
  const step = currentStep.getStore()?.isOpen ? currentStep.getStore() : undefined;
  const session = wrapped?.session ?? step?.session ?? meteredSession();
  if (!session || (step && !step.session) || method === "CONNECT") return undefined;
  // Only a configured proxy can have the provider's key, which a free request also needs.
  const sendsFree = !session.isPrivate && Boolean(configuredUrl());
  if ((READS.includes(method) && !sendsFree) || !URL.canParse(address)) return undefined;
  const [url, text, runtime] = [new URL(address), headers(), current.root?.runtime];
  const provider = wrapped?.provider ?? namedProvider(runtime?.providers ?? {}, url);
  // Google's SDK sends the contents of a file to a URL that the provider chooses.
  if (provider === null || /x-goog-upload-command/i.test(text)) return undefined;
  const kind = route(method, url, provider ? providerById(provider) : undefined);
  const own = providerOfHost(url.hostname);
  const isKnown = provider || (own && !own.has_shared_hosts) || isUnder(address, configuredUrl());
  const hasOnlyModels = isKnown || wrapped || SDK_USER_AGENT.test(text);
  if (kind === "outside" || (kind === "free" && !(sendsFree && (isKnown || wrapped))))
    return undefined;
  // An adapter counts the requests whose API Haltgate does not know.
  if (kind === "unsupported" && step && !wrapped) return undefined;
  if (kind === "unsupported" && !hasOnlyModels) {
    const mayCallModel = own || UNSUPPORTED_MODEL_PATHS.some((path) => path.test(url.pathname));
    if (mayCallModel && method === "POST") {
      runtime?.warnOnce(
        `a request to ${url.origin} was NOT metered, so the budget and the kill switch do not ` +
          "apply to it. Haltgate does not know its API. If it calls a model, use an adapter or " +
          "session.modelCall. Otherwise, pass providers: { FULL_URL: null } to init.",
      );
    }
    return undefined;
  }
  const isListed = own && routeOnOwnHost(own, method, url.pathname) === "metered";
  if (!hasOnlyModels && !isListed && COMMON_PATH.test(url.pathname)) return undefined;
  const isGuess = !hasOnlyModels && !DISTINCTIVE_PATH.test(url.pathname);
  const [subagent, isFree] = [wrapped?.subagent ?? step?.subagent, kind === "free"];
  return { session, subagent, provider, method, url, step, isFree, isGuess, model() {} };
}
