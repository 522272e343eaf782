/** The rules that apply unless `defaultRules` is false. The Python SDK has the same ones. */

// No legitimate task needs these actions. The `content` preset has the same rules.
const DENIED_SIGNALS = [
  ...["shell.delete_root", "shell.delete_system", "shell.disk_write", "shell.fork_bomb"],
  ...["shell.reverse_shell", "sql.drop_database", "sql.drop_table", "sql.truncate"],
  ...["sql.delete_all", "sql.update_all", "sql.delete_tautology", "sql.update_tautology"],
];
const SHELL_PARAMETERS = ["command", "cmd", "commands"];
// The shell inspector gives up on a NUL character and on a list with items other than strings. For
// those values every alternative is false or fails, which denies the call with `policy:error`.
const IS_WELL_FORMED = [
  "VALUE == null",
  "!VALUE.contains('\0')",
  "VALUE.all(item, !item.contains('\0'))",
  // A number, an object and a list of objects are not shell commands.
  "VALUE * 0 == 0",
  "!has(VALUE._)",
  "VALUE.all(item, !has(item._))",
].join(" || ");

const inspect = [
  // A command that another guard has allowlisted must remain `shell.listed`.
  ...SHELL_PARAMETERS.map((name) => ({
    path: [name],
    as: "shell",
    optional: true,
    allowlist: ["*"],
  })),
  { path: ["sql"], as: "sql", optional: true },
];

export const DEFAULT_RULES = {
  tools: [{ tool: "*", inspect }],
  rules: [
    ...DENIED_SIGNALS.map((id) => ({ id, effect: "deny", ignore_unresolved: true, signals: [id] })),
    ...SHELL_PARAMETERS.map((name) => ({
      id: `shell.malformed_${name}`,
      effect: "deny",
      signals: ["shell.unresolved"],
      when: [{ path: [name], op: "exists" }],
      expr: `!(${IS_WELL_FORMED.replaceAll("VALUE", `args.${name}`)})`,
    })),
  ],
};
