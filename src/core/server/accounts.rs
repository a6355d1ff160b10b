//! The server's accounts, and the services that a login may have to ask.

use super::{Notice, ServerCore};
use crate::account::AccountsError;
use crate::account::{Account, Accounts, Pairs};
use crate::auth::callout::CalloutRequest;
use crate::auth::jwt_user::FetchCallback;
use crate::delivery::Kind;
use crate::peers::{ClientShared, Link};
use jetstream_api::reserved::Sender;
use nats_base::config::options::Options;
use parser::compat::quote::quoted;
use std::sync::Arc;

impl ServerCore {
    /// Returns the global account, which holds the connections that belong to no other account.
    pub fn global_account(&self) -> &Arc<Account> {
        self.accounts.global()
    }

    /// The system account, unless there is none.
    pub fn system_account(&self) -> Option<&Arc<Account>> {
        self.accounts.system()
    }

    /// The system account's name, empty if there is none.
    pub fn system_account_name(&self) -> String {
        self.system_account().map_or(String::new(), |a| a.name.clone())
    }

    /// Returns whether `account` is the system account.
    pub fn is_system_account(&self, account: &Account) -> bool {
        self.accounts.system().is_some_and(|system| system.id == account.id)
    }

    /// Returns the sender class that applies when a client of this account uses an internal
    /// subject.
    pub fn client_sender(&self, account: &Account) -> Sender {
        if self.is_system_account(account) { Sender::SystemClient } else { Sender::Client }
    }

    /// Whether an authorization service listens in the account. Only servers may send requests to
    /// that service.
    pub fn has_callout_service(&self, account: &Account) -> bool {
        self.authenticator().callout_account() == Some(account.name.as_str())
            || account.trust().is_some_and(|trust| trust.external.is_some())
    }

    /// All accounts.
    pub fn accounts(&self) -> Vec<Arc<Account>> {
        self.accounts.all()
    }

    /// The account with that name.
    pub fn account(&self, name: &str) -> Option<Arc<Account>> {
        self.accounts.get(name)
    }

    /// Returns the registry through which accounts are changed.
    pub fn account_registry(&self) -> &Accounts {
        &self.accounts
    }

    /// Returns the account with the given name, or the global account.
    pub fn account_or_global(&self, name: Option<&str>) -> Arc<Account> {
        let found = name.and_then(|name| self.account(name));
        found.unwrap_or_else(|| self.global_account().clone())
    }

    /// Adds, changes and removes accounts to match the options.
    ///
    /// # Errors
    /// The mappings are invalid. In that case nothing is changed.
    pub fn configure_accounts(&self, options: &Options) -> Result<(), AccountsError> {
        let changes = self.accounts.configure(options)?;
        for unlinked in changes.unlinked {
            let kind = unlinked.kind.name();
            let subject = quoted(&unlinked.subject);
            let reason = unlinked.reason;
            log_error!(self.log, "Error adding {kind} import {subject}: {reason}");
        }
        for account in changes.affected {
            account.renew_shadows();
        }
        Ok(())
    }

    /// Adds the mappings of JetStream's domain to the accounts.
    pub fn map_domain(&self, to_system: Pairs, to_others: Pairs) {
        self.accounts.map_domain(to_system, to_others);
    }

    /// The user that was added for clients without credentials.
    pub fn internal_user(&self) -> Option<&str> {
        self.accounts.internal_user()
    }

    /// Fetches an account for a connection, which gets [`Notice::AccountFetched`]. Returns `false`
    /// if the server fetches no accounts.
    pub fn fetch_account(&self, account: String, client: Arc<ClientShared>) -> bool {
        let done = move |fetched| client.notify(Notice::AccountFetched(fetched));
        self.fetch_account_then(account, Box::new(done))
    }

    /// Fetches an account and calls `done`. Returns `false` if the server fetches no accounts.
    pub fn fetch_account_then(&self, account: String, done: FetchCallback) -> bool {
        self.hooks.accounts.get().is_some_and(|fetcher| fetcher.fetch(account, done))
    }

    /// Fetches the claims that this server missed before a new link was opened. A hub does not
    /// fetch claims from its leafnodes, because thousands of leafnodes may reconnect frequently.
    pub fn synchronise_claims(&self, link: &Link) {
        let Some(fetcher) = self.hooks.accounts.get() else { return };
        let is_system = self.accounts.system().is_some_and(|it| it.name == link.shown.account);
        if link.kind != Kind::Leaf || (is_system && !link.shown.accepted) {
            fetcher.synchronise();
        }
    }

    /// Asks an authorization service about a connection, which gets [`Notice::CalloutReplied`].
    /// Returns `false` if the server cannot ask.
    pub(crate) fn call_out(&self, ask: CalloutRequest) -> bool {
        self.hooks.callouts.get().is_some_and(|callouts| callouts.ask(ask))
    }
}
