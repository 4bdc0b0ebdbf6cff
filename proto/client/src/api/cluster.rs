use nezha_api::v1::{self, ClusterServiceMethods, ResponseHeader};

use crate::call::CallKind;
use crate::{Client, ClientError};

/// Selects a member by id or by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MemberRef {
    /// The id that [`Client::member_list`] returns: above 0, and never reused.
    Id(u64),
    /// The member's name (kvd's `--name`), which is unique within the cluster.
    Name(String),
}

impl MemberRef {
    fn split(&self) -> (u64, String) {
        match self {
            MemberRef::Id(id) => (*id, String::new()),
            MemberRef::Name(name) => (0, name.clone()),
        }
    }
}

/// The member list as one member knows it. It is outdated if that member lags or is cut off.
#[derive(Clone, Debug)]
pub struct KnownMembers {
    /// Identifies the member that has responded, and its leader.
    pub header: ResponseHeader,
    /// The voters and learners, ordered by id.
    pub members: Vec<v1::Member>,
    /// Term, leader and index of the last log entry at which the list holds; `None` up to release 0.5.
    version: Option<(u64, u64, u64)>,
}

impl KnownMembers {
    /// Whether this list is more recent than `other`, a list of the same cluster.
    #[must_use]
    pub fn is_newer_than(&self, other: &KnownMembers) -> bool {
        match (self.version, other.version) {
            (Some(own), Some(other)) if own != other => own > other,
            _ => self.progress() > other.progress(),
        }
    }

    /// Returns what the header tells about the age of the list. A membership change raises neither the
    /// revision nor the term, but a member that has missed it often has no leader.
    fn progress(&self) -> (u64, bool, u64, bool) {
        let header = &self.header;
        let has_leader = header.leader_id != 0;
        let is_leader = header.leader_id == header.node_id;
        (header.revision, has_leader, header.term, is_leader)
    }
}

impl Client {
    /// Lists the members, and adds their client addresses to the known endpoints.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use nezha_client::MemberRef;
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// // Transfer leadership before a restart of the leader.
    /// let (_, members) = client.member_list().await?;
    /// if let Some(follower) = members.iter().find(|member| member.voter && !member.leader) {
    ///     client.leader_transfer(Some(&MemberRef::Id(follower.id))).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn member_list(&self) -> Result<(ResponseHeader, Vec<v1::Member>), ClientError> {
        let method = ClusterServiceMethods::MEMBER_LIST;
        let request = v1::MemberListRequest { local: false };
        let (header, response) = self.call_with_header(CallKind::Read, method, request).await?;
        self.inner.pool.set_members(&response.members);
        Ok((header, response.members))
    }

    /// Lists the members as the one at `endpoint` knows them. This works even without a leader, and is not
    /// retried.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member).
    pub async fn member_list_from(
        &self,
        endpoint: &str,
    ) -> Result<(ResponseHeader, Vec<v1::Member>), ClientError> {
        let known = self.known_members(endpoint).await?;
        Ok((known.header, known.members))
    }

    /// Like [`Client::member_list_from`], but the result can be compared with the lists of other members.
    ///
    /// # Errors
    ///
    /// As for [`Client::member_list_from`].
    pub async fn known_members(&self, endpoint: &str) -> Result<KnownMembers, ClientError> {
        let method = ClusterServiceMethods::MEMBER_LIST;
        let request = v1::MemberListRequest { local: true };
        let (header, response) = self
            .call_endpoint(endpoint, CallKind::Read, method, request)
            .await?;
        Ok(KnownMembers {
            header,
            members: response.members,
            version: response.version.map(|at| (at.term, at.leader_id, at.index)),
        })
    }

    /// Adds a learner with a new id.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `MEMBER_EXISTS` if the name is taken.
    pub async fn member_add(
        &self,
        name: &str,
        peer_endpoint: &str,
        client_endpoint: &str,
    ) -> Result<v1::Member, ClientError> {
        self.member_add_with(v1::MemberAddRequest {
            name: name.to_owned(),
            peer_endpoint: peer_endpoint.to_owned(),
            client_endpoint: client_endpoint.to_owned(),
            read_replica: false,
        })
        .await
    }

    /// Adds a learner or a read replica with a new id.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `MEMBER_EXISTS` if the name is taken.
    pub async fn member_add_with(&self, request: v1::MemberAddRequest) -> Result<v1::Member, ClientError> {
        let (_, response) = self
            .call_with_header(CallKind::Write, ClusterServiceMethods::MEMBER_ADD, request)
            .await?;
        Ok(response.member.unwrap_or_default())
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `INVALID_STATE` if the learner has not caught
    /// up; the message states the lag.
    pub async fn member_promote(&self, member: &MemberRef) -> Result<(), ClientError> {
        let (id, name) = member.split();
        let request = v1::MemberPromoteRequest { id, name };
        self.call_with_header(CallKind::Write, ClusterServiceMethods::MEMBER_PROMOTE, request)
            .await?;
        Ok(())
    }

    /// Changes a member's recorded addresses. Pass an empty string to leave an address unchanged.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn member_update(
        &self,
        member: &MemberRef,
        peer_endpoint: &str,
        client_endpoint: &str,
    ) -> Result<v1::Member, ClientError> {
        let (id, name) = member.split();
        let request = v1::MemberUpdateRequest {
            id,
            name,
            peer_endpoint: peer_endpoint.to_owned(),
            client_endpoint: client_endpoint.to_owned(),
        };
        let (_, response) = self
            .call_with_header(CallKind::Write, ClusterServiceMethods::MEMBER_UPDATE, request)
            .await?;
        Ok(response.member.unwrap_or_default())
    }

    /// Removes a member. Its id is never reused.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn member_remove(&self, member: &MemberRef) -> Result<(), ClientError> {
        let (id, name) = member.split();
        let request = v1::MemberRemoveRequest { id, name };
        self.call_with_header(CallKind::Write, ClusterServiceMethods::MEMBER_REMOVE, request)
            .await?;
        Ok(())
    }

    /// Transfers leadership to `target`, or by default to the most up-to-date voter, and returns the new
    /// leader's id.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn leader_transfer(&self, target: Option<&MemberRef>) -> Result<u64, ClientError> {
        let (id, name) = target.map(MemberRef::split).unwrap_or_default();
        let request = v1::LeaderTransferRequest { id, name };
        let (_, response) = self
            .call_with_header(CallKind::Write, ClusterServiceMethods::LEADER_TRANSFER, request)
            .await?;
        Ok(response.leader_id)
    }
}
