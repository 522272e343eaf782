//! `haltgate dev`: runs a development node, and prints how to connect to it.

use haltgate_connection::files::ProcessFile;
use haltgate_connection::local_node::LocalNode;
use haltgate_local_node::dev_node::{self, AGENT, AGENT_ENV_FILE, DevNode, ORGANIZATION, client_credentials};
use haltgate_local_node::loopback_console::LoopbackConsole;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::json;

use crate::args::{DEV_DIR, Dev, Output};

/// Runs the node. `selected_context` is the context that other commands use instead of this node.
pub async fn run(args: Dev, selected_context: Option<String>, output: Output) -> Result<(), CliError> {
    let open_browser = !args.no_browser;
    let options = dev_node::Options {
        dir: args.dir,
        nodes: args.nodes,
        base_port: args.base_port,
        socket: args.socket,
        memory: args.memory,
    };
    let on_ready = async |node: &DevNode, key: &str| {
        announce(node, key, selected_context.as_deref(), open_browser, output).await
    };
    Box::pin(dev_node::run(options, on_ready)).await
}

/// Prints instructions for connecting. This also registers the node and, in a terminal, starts the
/// console. If the output is for a program, it starts no console and registers only a node in the
/// default directory.
async fn announce(
    node: &DevNode,
    key: &str,
    selected_context: Option<&str>,
    open_browser: bool,
    output: Output,
) -> Result<(Option<ProcessFile>, Option<LoopbackConsole>), CliError> {
    let credentials = client_credentials(&node.dir, "admin");
    let value = json!({
        "grpc": node.grpc, "https": node.https, "http": node.http, "ca": credentials.ca, "key": key,
        "organization": ORGANIZATION, "agent": AGENT, "socket": node.socket,
    });
    if output == Output::Json {
        // Commands must not find the temporary nodes of test suites. They do look for a node
        // in the default directory, and would report it as stopped if it were not registered.
        let registration = node
            .dir
            .ends_with(DEV_DIR)
            .then(|| node.register().ok())
            .flatten();
        output::announce(&value.to_string());
        return Ok((registration, None));
    }
    let registration = node.register();
    if let Err(error) = &registration {
        output::warning(&format!("other commands will not find this node: {error}"));
        output::hint(&format!("run `. {}/env` before them", node.dir.display()));
    }
    print(node, selected_context);
    // A sign-in link must not be written to a log file, where an agent could read it.
    if !output::is_interactive() {
        return Ok((registration.ok(), None));
    }
    let console = node.start_console().await?;
    outln!("");
    console.announce(open_browser);
    Ok((registration.ok(), Some(console)))
}

fn print(node: &DevNode, selected_context: Option<&str>) {
    let (dir, https, grpc) = (node.dir.display(), &node.https, &node.grpc);
    outln!("Haltgate is running at https://{https} (gRPC {grpc}). Press Ctrl+C to stop it.");
    if node.cluster_size > 1 {
        outln!(
            "This is the first of {} nodes, and agents connect through it.",
            node.cluster_size
        );
    }
    if let Some(socket) = &node.socket {
        outln!("Local agents can also connect to unix://{}", socket.display());
    }
    if node.is_persistent {
        outln!("Its data and credentials are in {dir}\n");
    } else {
        outln!("Its data is discarded when it stops. Its credentials are in {dir}\n");
    }
    outln!("To connect as the agent {AGENT}, load its API key and request a verdict:");
    outln!("  . {dir}/{AGENT_ENV_FILE}");
    outln!("{CURL}\n");
    if let Some(context) = selected_context {
        let context = output::one_line(context);
        outln!("Other commands use the selected context {context} instead of finding this node.");
        outln!("To use this node, load its variables first:");
        outln!("  . {dir}/env");
    } else if LocalNode::is_running() {
        outln!("The local node of `haltgate run` is running too, so load this node's variables first:");
        outln!("  . {dir}/env");
    } else {
        outln!("Admin commands, including `haltgate console`, find this node automatically:");
    }
    outln!("  haltgate budget list");
}

const CURL: &str = r#"  curl --cacert "$HALTGATE_CA" "$HALTGATE_URL/v1/calls" -H "Authorization: Bearer $HALTGATE_API_KEY" \
    -H "Idempotency-Key: call-$RANDOM" -d '{"session_key":"first","tool":"pay","params":{"amount":3},"estimate":"3.00"}'"#;
