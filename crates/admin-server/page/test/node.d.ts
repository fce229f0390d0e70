// Types for the Node.js APIs that the tests use. Debian does not package them.

declare module "node:test" {
  export function test(name: string, body: () => void | Promise<void>): void;
}

declare module "node:assert/strict" {
  function assert(value: unknown, message?: string): asserts value;
  namespace assert {
    function equal(actual: unknown, expected: unknown, message?: string): void;
    function deepEqual(actual: unknown, expected: unknown, message?: string): void;
    function match(text: string, expected: RegExp, message?: string): void;
    function rejects(promise: Promise<unknown>, error: RegExp): Promise<void>;
  }
  export default assert;
}

declare module "node:fs" {
  export function existsSync(path: string): boolean;
  export function mkdirSync(path: string, options: { recursive: boolean }): void;
  export function mkdtempSync(prefix: string): string;
  export function readFileSync(path: string | URL, encoding: "utf8"): string;
  export function readdirSync(path: string): string[];
  export function rmSync(path: string, options?: { recursive: boolean; force: boolean }): void;
  export function writeFileSync(path: string, content: string | Uint8Array): void;
}

declare module "node:child_process" {
  interface Stream {
    on(event: "data", listener: (data: Uint8Array) => void): void;
    write(text: string): void;
  }
  export interface ChildProcess {
    exitCode: number | null;
    signalCode: string | null;
    pid?: number;
    stdio: (Stream | null)[];
    kill(signal?: string): boolean;
    on(event: "exit", listener: (status: number | null) => void): void;
  }
  export function execFileSync(program: string, words: string[], options: { encoding: "utf8"; env: Record<string, string> }): string;
  export function spawn(program: string, words: string[], options: { stdio: ("ignore" | "inherit" | "pipe")[] }): ChildProcess;
}

declare module "node:process" {
  const process: { argv: string[]; env: Record<string, string>; execPath: string; exitCode: number; exit(status: number): never };
  export default process;
}

declare module "node:buffer" {
  export const Buffer: { from(text: string, encoding?: "base64"): Uint8Array };
}

declare module "node:net" {
  interface Socket {
    destroy(): void;
    on(event: "error", listener: () => void): void;
    pipe(to: Socket): void;
  }
  export function connect(options: { path: string }): Socket;
  export function createServer(listener: (client: Socket) => void): { listen(port: number, host: string): void };
}

declare module "node:http" {
  export class Agent {
    constructor(options: { keepAlive: boolean });
  }
  export function createServer(
    listener: (request: { socket: { localAddress: string } }, response: { statusCode: number; end(body: string): void }) => void,
  ): { listen(port: number): void };
  export function get(
    options: { host: string; port: string; agent: Agent | false; signal: AbortSignal },
    listener: (response: { resume(): void }) => void,
  ): { on(event: "error", listener: () => void): void };
}

declare module "node:dgram" {
  export function createSocket(kind: "udp6"): { send(text: string, port: number, host: string, sent: () => void): void };
}
