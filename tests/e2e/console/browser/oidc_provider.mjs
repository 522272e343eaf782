// Runs oidc-provider with one client. `PUT /users/NAME` stores the claims of a user, and `DELETE`
// removes the user.
import { json } from "node:stream/consumers";
import { Provider } from "oidc-provider";

const [issuer, clientId, clientSecret, redirectUri] = process.argv.slice(2);
const users = new Map();

const provider = new Provider(issuer, {
  clients: [
    {
      client_id: clientId,
      client_secret: clientSecret,
      redirect_uris: [redirectUri],
      grant_types: ["authorization_code", "refresh_token"],
    },
  ],
  rotateRefreshToken: true,
  claims: { openid: ["sub"], email: ["email", "email_verified"], profile: ["groups", "department"] },
  // The ID token contains only the subject, so the node must request the rest from userinfo.
  conformIdTokenClaims: true,
  pkce: { required: () => true },
  findAccount: (_, id) =>
    users.has(id) ? { accountId: id, claims: () => ({ sub: id, ...users.get(id) }) } : undefined,
});

provider.use(async (context, next) => {
  const name = context.path.match(/^\/users\/(.+)/)?.[1];
  if (!name) return next();
  if (context.method === "PUT") users.set(name, await json(context.req));
  else users.delete(name);
  context.status = 204;
});

provider.listen(new URL(issuer).port, "127.0.0.1");
