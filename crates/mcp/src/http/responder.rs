//! Writes the HTTP response for one request, either as one JSON body or as a stream of events.
//!
//! The format is chosen as late as possible. A stream starts when the server starts one, or when
//! the proxy has a progress notification to send.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

/// The number of events that may wait for a slow client.
const QUEUE_LENGTH: usize = 4;

pub type Body = StreamBody<BoxStream<'static, Result<Frame<Bytes>, !>>>;

#[derive(Clone)]
pub struct Responder {
    state: Arc<Mutex<State>>,
    /// Canceled when the response has ended or the client has disconnected.
    pub closed: CancellationToken,
}

struct State {
    head: Response<()>,
    /// This is `None` once the head has been sent.
    head_sender: Option<oneshot::Sender<Response<()>>>,
    /// This is `None` once the body has ended.
    body: Option<mpsc::Sender<Bytes>>,
    /// The `id` line for the last event.
    last_event_id: String,
}

impl Responder {
    /// Returns a responder, and the future that yields its response.
    pub fn new() -> (
        Self,
        impl Future<Output = Result<Response<Body>, oneshot::error::RecvError>> + use<>,
    ) {
        let ((head_sender, head), (body, mut chunks)) = (oneshot::channel(), mpsc::channel(QUEUE_LENGTH));
        let closed = CancellationToken::new();
        let close_on_drop = closed.clone().drop_guard();
        let chunks = futures::stream::poll_fn(move |context| {
            let _owned_by_stream = &close_on_drop;
            chunks.poll_recv(context)
        });
        let state = Arc::new(Mutex::new(State {
            head: Response::default(),
            head_sender: Some(head_sender),
            body: Some(body),
            last_event_id: String::new(),
        }));
        let response = async move {
            let head: Response<()> = head.await?;
            Ok(head.map(|()| StreamBody::new(chunks.map(|chunk| Ok(Frame::data(chunk))).boxed())))
        };
        (Self { state, closed }, response)
    }

    /// Sets the status and the headers, unless they have been sent.
    pub fn set_head(&self, status: StatusCode, headers: HeaderMap) {
        let head = &mut self.state.lock().head;
        (*head.status_mut(), *head.headers_mut()) = (status, headers);
    }

    /// Returns the status that was last set.
    pub fn status(&self) -> StatusCode {
        self.state.lock().head.status()
    }

    /// Sets the fields that precede the data if the response is sent as an event.
    pub fn set_last_event_id(&self, fields: String) {
        self.state.lock().last_event_id = fields;
    }

    /// Starts the stream if necessary, and appends text that is already in the format of events.
    pub async fn stream(&self, events: String) {
        let body = {
            let mut state = self.state.lock();
            *state.head.status_mut() = StatusCode::OK;
            state.send_head("text/event-stream");
            state.body.clone()
        };
        if let Some(body) = body.filter(|_| !events.is_empty()) {
            let _ = body.send(events.into()).await;
        }
    }

    /// Ends the response with a JSON-RPC message, or without one if `message` is empty.
    pub async fn finish(&self, message: String) {
        let (body, last) = {
            let mut state = self.state.lock();
            let last = if state.head_sender.is_some() {
                state
                    .head
                    .headers_mut()
                    .insert(header::CONTENT_LENGTH, message.len().into());
                state.send_head(if message.is_empty() {
                    ""
                } else {
                    "application/json"
                });
                message
            } else if message.is_empty() {
                message
            } else {
                event(&state.last_event_id, &message)
            };
            (state.body.take(), last)
        };
        if let Some(body) = body.filter(|_| !last.is_empty()) {
            let _ = body.send(last.into()).await;
        }
    }

    /// Responds with metrics in the Prometheus text format.
    pub async fn send_metrics(&self, text: String) {
        let body = {
            let mut state = self.state.lock();
            state.send_head(prometheus::TEXT_FORMAT);
            state.body.take()
        };
        if let Some(body) = body {
            let _ = body.send(text.into()).await;
        }
    }

    pub async fn reject(&self, status: StatusCode, message: String) {
        self.set_head(status, HeaderMap::new());
        self.finish(message).await;
    }
}

impl State {
    fn send_head(&mut self, content_type: &'static str) {
        let Some(sender) = self.head_sender.take() else {
            return;
        };
        let mut head = std::mem::take(&mut self.head);
        match content_type {
            "" => head.headers_mut().remove(header::CONTENT_TYPE),
            _ => head
                .headers_mut()
                .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type)),
        };
        let _ = sender.send(head);
    }
}

/// Formats a server-sent event. `id_line` is empty or ends with a newline.
pub fn event(id_line: &str, message: &str) -> String {
    format!("event: message\n{id_line}data: {message}\n\n")
}
