//! Reads that people act on: the leader confirms that it still leads and says what time it is, then the read waits
//! until this node has applied what was committed by then. No lease decides anything.

use std::sync::atomic::Ordering;
use std::time::Duration;

use decision::Timestamp;
use openraft::ReadPolicy;
use store::{Bug, Member, StateView};
use tokio::time::Instant;
use wire::proto::haltgate::peer::v1 as peer;

use crate::error::{ProposeError, Unavailable};
use crate::node::Node;
use crate::raft::{Leader, ReadIndex};
use crate::transport::connection::TrafficClass;

/// How long the leader may take to say it: the connection to it may be dead, or its quorum gone.
const ASK: Duration = Duration::from_millis(500);

impl Node {
    /// Reads from a view that contains everything answered before the call, at the leader's time.
    ///
    /// # Errors
    /// No leader confirmed itself, or this node did not catch up, within `within`.
    pub async fn read<T>(
        &self,
        within: Duration,
        read: impl FnOnce(&StateView<'_>) -> T,
    ) -> Result<T, Unavailable> {
        self.in_service()?;
        let deadline = Instant::now() + within;
        let reading = async {
            let point = loop {
                match self.read_point().await {
                    Ok(point) => break point,
                    Err(Unavailable::NoQuorum) => return Err(Unavailable::NoQuorum),
                    Err(unavailable) if self.is_leaderless() => return Err(unavailable),
                    Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
                }
            };
            let mut progress = self.reader().progress();
            let _applied = progress
                .wait_for(|progress| progress.applied_index >= point.index || Bug::StaleRead.is_planted())
                .await
                .map_err(|_closed| Unavailable::Stopped("the state machine ended".to_owned()))?;
            let now = match Bug::ReadAtOldTime.is_planted() {
                true => self.progress().log_time,
                false => point.now,
            };
            self.reader()
                .at_time(now, read)
                .map_err(|error| Unavailable::Storage(error.to_string()))
        };
        tokio::time::timeout_at(deadline, reading)
            .await
            .unwrap_or(Err(Unavailable::Deadline))
    }

    /// One question to the leader, which costs a round to a quorum, answers all who came before it was asked: who reads what
    /// is not there as fast as it can must not keep the others waiting.
    async fn read_point(&self) -> Result<ReadIndex, Unavailable> {
        if matches!(self.leader(), Leader::HereAlone) {
            return Err(Unavailable::NoQuorum);
        }
        let points = &self.0.read_points;
        let before = points.asked.load(Ordering::Acquire);
        let mut last = points.last.lock().await;
        if let Some((number, point)) = *last
            && number > before
        {
            return Ok(point);
        }
        let number = points.asked.fetch_add(1, Ordering::AcqRel).wrapping_add(1);
        let point = match self.leader() {
            Leader::Here => {
                let confirming = tokio::time::timeout(ASK, self.read_point_here());
                confirming.await.unwrap_or(Err(Unavailable::Deadline))?
            }
            Leader::HereAlone => return Err(Unavailable::NoQuorum),
            Leader::There(raft_id, member) => self.read_point_there(raft_id, &member).await?,
            Leader::Unknown => return Err(Unavailable::NoLeader),
        };
        *last = Some((number, point));
        Ok(point)
    }

    /// Confirms with a quorum that this node leads, and gives the index that its answers reach to.
    pub(crate) async fn read_point_here(&self) -> Result<ReadIndex, Unavailable> {
        self.in_service()?;
        match self.leader() {
            Leader::Here => {}
            Leader::HereAlone => return Err(Unavailable::NoQuorum),
            Leader::There(..) | Leader::Unknown => return Err(Unavailable::NoLeader),
        }
        let (read, _applied) = self
            .raft()
            .get_read_log_id(ReadPolicy::ReadIndex)
            .await
            .map_err(|_not_leader| Unavailable::NoLeader)?;
        Ok(ReadIndex {
            index: read.index(),
            now: self.log_time().ok_or(Unavailable::NoClock)?,
        })
    }

    /// Asks the leader for an index that covers every answer given before, and for its time.
    async fn read_point_there(&self, raft_id: u64, leader: &Member) -> Result<ReadIndex, Unavailable> {
        let request = peer::ReadIndexRequest {
            sender: Some(self.whoami().sender(raft_id)),
        };
        let mut client = self.peers().client(leader, TrafficClass::Calls);
        match tokio::time::timeout(ASK, client.read_index(request)).await {
            Ok(Ok(answer)) => {
                self.leader_found();
                let peer::ReadIndexResponse {
                    index,
                    now_ns,
                    unavailable,
                } = answer.into_inner();
                if unavailable != 0 {
                    return Err(match ProposeError::from_wire(unavailable) {
                        ProposeError::NotLeader | ProposeError::Moved => Unavailable::NoLeader,
                        ProposeError::Unavailable(unavailable) => unavailable,
                    });
                }
                Ok(ReadIndex {
                    index,
                    now: Timestamp::from_nanos(now_ns),
                })
            }
            Ok(Err(_status)) => {
                self.leader_lost();
                Err(Unavailable::NoLeader)
            }
            Err(_elapsed) => {
                self.peers().no_answer(leader, TrafficClass::Calls);
                Err(Unavailable::Deadline)
            }
        }
    }
}
