// Subjects, and the names that become part of them.

/** Whether `filter`, which may have wildcards, matches `subject`. */
export function matches(filter: string, subject: string): boolean {
  const wanted = filter.split(".");
  const tokens = subject.split(".");
  const fits = wanted.at(-1) === ">" ? tokens.length >= wanted.length : tokens.length === wanted.length;
  return fits && wanted.every((it, n) => it === ">" || it === "*" || it === tokens[n]);
}

/** Whether a message on this subject is a command to the server, also if a stream stores it. */
export const isReserved = (subject: string) => /^\$(JS|JSC|NRG|SYS)\./.test(subject);

/** Checks a name from a link or a message, which must not widen or redirect the subject that it joins. */
export function token(name: string): string {
  if (!/^[^ \t\r\n.*>]+$/.test(name))
    throw new Error(`“${name}” is not a valid name: it needs a character, and no space, dot, * or >.`);
  return name;
}

/** The server closes a connection whose line exceeds `max_control_line`, 4,096 bytes by default. */
const MAX_SUBJECT_BYTES = 3900;

/** Checks a subject that may have wildcards. */
export function pattern(subject: string): string {
  const tokens = subject.split(".");
  if (/[ \t\r\n]/.test(subject) || tokens.includes("") || tokens.slice(0, -1).includes(">")) {
    throw new Error(`“${subject}” is not a subject: write words with dots between them, and no spaces.`);
  }
  return subject;
}

/** Checks a subject to publish or subscribe to. One in the body of a request may be longer. */
export function sendable(subject: string): string {
  pattern(subject);
  if (new TextEncoder().encode(subject).length > MAX_SUBJECT_BYTES)
    throw new Error("The subject is too long.");
  return subject;
}

/** Checks a subject that must have no wildcards. */
export function literal(subject: string): string {
  if (
    pattern(subject)
      .split(".")
      .some((it) => it === "*" || it === ">")
  )
    throw new Error(`“${subject}” must have no wildcards here.`);
  return subject;
}
