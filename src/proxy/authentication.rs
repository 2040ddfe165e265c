//! Authenticates a client at its server and keeps what the exchange proves, so that the session can log in at another server.
//!
//! ```text
//!  server requests       the client's answer                            log-in at the next primary
//!  nothing (trust)       none                                           none needed
//!  a password            forwarded to the server                        the password
//!  md5                   forwarded to the server                        the stored hash
//!  SCRAM-SHA-256         verified by the proxy, which then logs in      the client's key (session/scram.rs)
//!  anything else         forwarded to the server                        not possible
//! ```
//!
//! The proxy answers SCRAM itself because an encrypted client binds the exchange to the certificate it sees, which is the
//! proxy's. It uses the server's salt, and lets the server report a wrong password. An unknown role, an expired password and a
//! superuser therefore look like any other role to a client that does not know the password.
//!
//! A slow client can lose its login slot, and its backend with it. With SCRAM it finishes the exchange with the proxy alone, which then
//! logs in again with the result.
//!
//! Nothing but answers to authentication requests reaches the server before the client is admitted.

use super::admission::{Evidence, Origin};
use super::client::Client;
use super::error_response::{self, Refusal};
use super::hba::Demand;
use super::relay;
use super::server::LoginConnection;
use super::session::{
    Challenge, ClientKey, Credentials, PLAIN_SCRAM, PLUS_SCRAM, ScramClient, ScramError, ScramServer, Stored,
    encode, fatal_error, first_message, nonce,
};
use super::startup::Startup;
use super::state::ProxyState;
use super::stream::Stream;
use super::superuser::RoleRecord;
use matriarch_core::cluster::Epoch;
use matriarch_watch::{Awaited, Latest};
use std::time::Duration;

/// PostgreSQL's limit for an authentication message of the client, in bytes. Requests of the server are shorter.
const LONGEST: usize = 65_535;
/// The longest wait for one message of the server: the maximum of its `authentication_timeout`.
const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(600);
/// A client that answers within this time never loses its login slot, in milliseconds: with SCRAM, and with a method that then fails.
const PATIENCE_MS: (u64, u64) = (250, 1_000);
/// A ParameterStatus that is not forwarded, because clients assume this value. PgBouncer 1.26 would set it on every later connection,
/// which fails after the rollback of an upgrade to a version before 16.
const USUAL_ITERATIONS: &[u8] = b"scram_iterations\x004096\0";
/// Codes of authentication requests (`AuthenticationCleartextPassword` and so on).
const OK: u32 = 0;
const PASSWORD: u32 = 3;
const MD5: u32 = 5;
const SASL: u32 = 10;
const SASL_GOES_ON: u32 = 11;
const SASL_ENDS: u32 = 12;

/// What a session needs to log in at another server, and what has to be the same there.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) credentials: Credentials,
    /// A digest of the defaults from `ALTER ROLE` and `ALTER DATABASE`.
    pub(crate) defaults: Vec<u8>,
    pub(crate) origin: Origin,
    pub(crate) startup: Startup,
    /// How the client has authenticated.
    pub(crate) demand: Demand,
}

/// The result of a SCRAM exchange with a client: its key and the proxy's final message, or `None` for a wrong password.
pub(crate) type Proof = Option<Box<(ClientKey, String)>>;

/// Why an authentication ended.
pub(crate) enum Rejection {
    /// One side has closed the connection.
    Closed,
    /// The client is sent this ErrorResponse.
    Error(Vec<u8>),
    /// The proxy refuses the client.
    Refused(Refusal),
    /// The client has finished its exchange after losing its slot; the login has to be repeated.
    Repeat(Proof),
}

impl From<Refusal> for Rejection {
    fn from(why: Refusal) -> Self {
        Self::Refused(why)
    }
}

impl From<ScramError> for Rejection {
    fn from(why: ScramError) -> Self {
        let code = match why {
            ScramError::Unbound => "28000",
            _ => "08P01",
        };
        Self::Error(fatal_error(code, &why.to_string(), None, None))
    }
}

/// An authentication in progress.
pub(crate) struct Authentication<'a> {
    pub(crate) proxy: &'a ProxyState,
    pub(crate) client: &'a mut Client,
    pub(crate) connection: &'a mut LoginConnection,
    pub(crate) startup: &'a Startup,
}

impl Authentication<'_> {
    /// Runs the exchange until the server has accepted the client. The relay forwards the rest, [`LoginConnection::answer`].
    /// `None` if the session cannot log in at another server.
    pub(crate) async fn authenticate(&mut self, proof: Option<Proof>) -> Result<Option<Identity>, Rejection> {
        let first = self.request().await;
        if matches!(&first, Err(Rejection::Error(error)) if error_response::sqlstate(error) == Some(b"28000"))
        {
            self.connection.admission.verify(self.proxy, None)?;
        }
        let (code, data) = first?;
        let demand = match code {
            OK => Demand::Nothing,
            PASSWORD => Demand::Password,
            MD5 => Demand::Md5,
            SASL if data.starts_with(PLAIN_SCRAM.as_bytes()) => Demand::Scram,
            _ => Demand::Other,
        };
        self.connection.admission.verify(self.proxy, Some(demand))?;
        let (credentials, mut unsent) = match (demand, &self.connection.role) {
            (Demand::Scram, Some(_)) => self.scram(proof).await?,
            _ if proof.is_some() => return Err(Refusal::Evicted.into()),
            _ => (self.forward(code, data).await?, Vec::new()),
        };
        let greeting = self.greeting().await?;
        let role = self.connection.role.take();
        if !self.client.is_local && !self.proxy.options.latest().allow_superusers {
            // The role may have been created or altered since it was read. The server's report alone can be hidden with `role`.
            if role
                .as_ref()
                .and_then(|role| role.is_superuser)
                .ok_or(Refusal::RulesUnknown)?
                || greeting.contains(&encode(b'S', &[b"is_superuser\0on\0"]))
            {
                return Err(Refusal::Superuser.into());
            }
        }
        unsent.extend(encode(b'R', &[&OK.to_be_bytes()]));
        unsent.extend(greeting.concat());
        self.connection.answer.splice(..0, unsent);
        Ok(role.map(|role| Identity {
            credentials: match (demand, role.stored) {
                (Demand::Md5, Stored::Md5(hash)) => Credentials::Md5(hash),
                _ => credentials,
            },
            defaults: role.defaults,
            origin: self.client.origin(),
            startup: self.startup.clone(),
            demand,
        }))
    }

    /// The server's messages between AuthenticationOk and its first ReadyForQuery or error.
    async fn greeting(&mut self) -> Result<Vec<Vec<u8>>, Rejection> {
        let mut messages = Vec::new();
        let mut bytes = 0;
        while bytes + self.connection.answer.len() <= LONGEST {
            let (is_kept, length) = match first_message(&self.connection.answer) {
                Some((b'Z' | b'E', _)) => break,
                Some((kind, body)) => (kind != b'S' || body != USUAL_ITERATIONS, 5 + body.len()),
                None => {
                    self.read_more().await?;
                    continue;
                }
            };
            let message: Vec<u8> = self.connection.answer.drain(..length).collect();
            messages.extend(is_kept.then_some(message));
            bytes += length;
        }
        Ok(messages)
    }

    /// Forwards requests and answers up to AuthenticationOk. Returns the password if the client has sent it.
    async fn forward(&mut self, mut code: u32, mut data: Vec<u8>) -> Result<Credentials, Rejection> {
        let mut credentials = Credentials::None;
        while code != OK {
            self.send_to_client(&encode(b'R', &[&code.to_be_bytes(), &data]))
                .await?;
            if let Some(answer) = self.answer(PATIENCE_MS.1).await? {
                self.answer_server(&answer).await?;
                if code == PASSWORD {
                    let password = String::from_utf8(answer.strip_suffix(&[0]).unwrap_or(&answer).to_vec());
                    credentials = password.map_or(Credentials::None, Credentials::Password);
                }
            }
            (code, data) = self.request().await?;
        }
        Ok(credentials)
    }

    /// Runs SCRAM with both sides, up to AuthenticationOk. Also returns the proxy's own proof, which the client has not been sent.
    async fn scram(&mut self, proof: Option<Proof>) -> Result<(Credentials, Vec<u8>), Rejection> {
        let mut scram_client = ScramClient::new(nonce().ok_or(Rejection::Closed)?);
        let first = scram_client.message();
        let length = u32::try_from(first.len()).unwrap_or_default().to_be_bytes();
        let first = [PLAIN_SCRAM.as_bytes(), &[0], &length, first.as_bytes()].concat();
        self.answer_server(&first).await?;
        let asked = self.server_message(SASL_GOES_ON).await?;
        let challenge = scram_client.receive_challenge(&asked)?.clone();
        let proven = match proof {
            Some(proof) => proof,
            None => self.scram_with_client(&challenge).await?,
        }
        .map(|proof| *proof);
        // Without the key, the server sends the error itself and logs it.
        self.answer_server(scram_client.prove(proven.as_ref().map(|(key, _)| key)).as_bytes())
            .await?;
        let theirs = self.server_message(SASL_ENDS).await?;
        if !scram_client.is_proven_by(&theirs) {
            return Err(ScramError::Malformed.into());
        }
        let (key, ours) = proven.ok_or(ScramError::Malformed)?;
        self.server_message(OK).await?;
        let proof = encode(b'R', &[&SASL_ENDS.to_be_bytes(), ours.as_bytes()]);
        Ok((Credentials::Key(Box::new(key)), proof))
    }

    async fn scram_with_client(&mut self, challenge: &Challenge) -> Result<Proof, Rejection> {
        let verifier_of = |role: Option<&RoleRecord>| match &role?.stored {
            Stored::Scram(verifier) if challenge.is_of(verifier) => Some(verifier.clone()),
            _ => None,
        };
        if verifier_of(self.connection.role.as_ref()).is_none() {
            // The password may have been set since it was read.
            self.connection.role = Evidence::read(self.proxy, &self.connection.server.endpoint, self.startup)
                .await
                .role;
        }
        let verifier = verifier_of(self.connection.role.as_ref());
        let binding = self.client.binding.clone();
        let mut mechanisms = SASL.to_be_bytes().to_vec();
        let offered = [binding.as_ref().map(|_| PLUS_SCRAM), Some(PLAIN_SCRAM)];
        for name in offered.into_iter().flatten() {
            mechanisms.extend_from_slice(name.as_bytes());
            mechanisms.push(0);
        }
        mechanisms.push(0);
        let answer = self.ask_client(&mechanisms).await?;
        let end = answer.iter().position(|byte| *byte == 0);
        let parts = end.and_then(|end| Some((answer.get(..end)?, answer.get(end + 5..)?)));
        let (mechanism, first) = parts.ok_or(ScramError::Malformed)?;
        let scram_server = ScramServer::begin(
            binding,
            mechanism,
            first,
            challenge,
            &nonce().ok_or(Rejection::Closed)?,
        )?;
        let last = self
            .ask_client(&[&SASL_GOES_ON.to_be_bytes(), scram_server.message()].concat())
            .await?;
        let proof = scram_server.finish(&last, verifier.as_ref())?.map(Box::new);
        match self.connection.server.stream {
            Stream::Taken => Err(Rejection::Repeat(proof)),
            _ => Ok(proof),
        }
    }

    /// Sends a SCRAM request. If the login slot is lost meanwhile, closes the server's connection and keeps waiting for the client.
    async fn ask_client(&mut self, request: &[u8]) -> Result<Vec<u8>, Rejection> {
        self.send_to_client(&encode(b'R', &[request])).await?;
        if !matches!(self.connection.server.stream, Stream::Taken) {
            match self.answer(PATIENCE_MS.0).await {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => return self.request().await.and(Err(ScramError::Malformed.into())),
                Err(Rejection::Refused(Refusal::Evicted)) => self.connection.server.stream = Stream::Taken,
                Err(why) => return Err(why),
            }
        }
        let limit = Duration::from_millis(self.proxy.options.latest().handshake_ms);
        tokio::time::timeout(limit, read_answer(self.client))
            .await
            .map_err(|_| Refusal::Evicted)?
    }

    async fn send_to_client(&mut self, bytes: &[u8]) -> Result<(), Rejection> {
        let sent = self.client.stream.send(bytes).await;
        sent.map_err(|_| Rejection::Closed)
    }

    async fn answer_server(&mut self, answer: &[u8]) -> Result<(), Rejection> {
        let sent = self.connection.server.stream.send(&encode(b'p', &[answer])).await;
        sent.map_err(|_| no_primary())
    }

    /// The data of the server's next authentication message, which must have this code.
    async fn server_message(&mut self, expected: u32) -> Result<Vec<u8>, Rejection> {
        let (code, data) = self.request().await?;
        Ok((code == expected).then_some(data).ok_or(ScramError::Malformed)?)
    }

    /// The code and the data of the server's next authentication message. Notices and NegotiateProtocolVersion are forwarded.
    async fn request(&mut self) -> Result<(u32, Vec<u8>), Rejection> {
        loop {
            let answer = &mut self.connection.answer;
            let Some((_, body)) = first_message(answer) else {
                if answer.len() > LONGEST {
                    return Err(Rejection::Closed);
                }
                self.read_more().await?;
                continue;
            };
            let message: Vec<u8> = answer.drain(..5 + body.len()).collect();
            match message.split_first_chunk::<9>() {
                Some(([b'R', _, _, _, _, code @ ..], data)) => {
                    return Ok((u32::from_be_bytes(*code), data.to_vec()));
                }
                Some(([b'v', ..], _)) if self.client.has_negotiated => {}
                Some(([b'N' | b'v', ..], _)) => self.send_to_client(&message).await?,
                Some(([b'E', ..], _)) => return Err(Rejection::Error(message)),
                _ => return Err(Rejection::Closed),
            }
        }
    }

    /// Waits for more bytes from the server.
    async fn read_more(&mut self) -> Result<(), Rejection> {
        let LoginConnection { server, answer, .. } = &mut *self.connection;
        tokio::select! {
            more = relay::read_more(&mut server.stream, answer) => more.map_err(|_| no_primary()),
            () = primary_changed(self.proxy, server.epoch) => Err(no_primary()),
            () = tokio::time::sleep(AUTHENTICATION_TIMEOUT) => Err(no_primary()),
        }
    }

    /// The client's next answer; `None` if the server continues without one. Fails if the server is deposed meanwhile, or if the
    /// login slot is needed for another client.
    async fn answer(&mut self, patience_ms: u64) -> Result<Option<Vec<u8>>, Rejection> {
        let LoginConnection {
            server,
            answer,
            login,
            ..
        } = &mut *self.connection;
        if !answer.is_empty() {
            return Ok(None);
        }
        login.evict_after(Some(patience_ms));
        let outcome = tokio::select! {
            biased;
            answer = read_answer(self.client) => answer.map(Some),
            more = relay::read_more(&mut server.stream, answer) => more.map(|()| None).map_err(|_| no_primary()),
            () = login.evicted() => Err(Refusal::Evicted.into()),
            () = primary_changed(self.proxy, server.epoch) => Err(no_primary()),
        };
        login.evict_after(None);
        outcome
    }
}

/// The body of the client's next message, which must be an answer to an authentication request.
async fn read_answer(client: &mut Client) -> Result<Vec<u8>, Rejection> {
    loop {
        match first_message(&client.inbox) {
            Some((b'p', body)) => return Ok(client.inbox.drain(..5 + body.len()).skip(5).collect()),
            None if client.inbox.len() <= LONGEST => client.read_more().await.ok_or(Rejection::Closed)?,
            _ => return Err(ScramError::Malformed.into()),
        }
    }
}

fn no_primary() -> Rejection {
    Refusal::NoPrimary.into()
}

/// Waits until the epoch is newer than that of the server.
async fn primary_changed(proxy: &ProxyState, epoch: Option<Epoch>) {
    let mut routes = proxy.routes.subscribe();
    let Some(epoch) = epoch else {
        return std::future::pending().await;
    };
    // The sender outlives its clients.
    if routes.when(|routes| routes.epoch > epoch).await.is_err() {
        std::future::pending::<()>().await;
    }
}
