// The fields of a configuration that have an input. Each changes only its own part.
import type { Config } from "../nats/assets";
import { type Units, readQuantity, writeQuantity } from "../text/format";
import type { Int } from "../text/json";
import type { InputProps } from "./form";

type Look = Pick<InputProps, "hint" | "placeholder" | "options" | "required"> & {
  /** It cannot be changed once the stream or consumer exists. */
  isFixed?: boolean;
};

export interface Setting extends Look {
  label: string;
  read(config: Config): string;
  /** Returns the configuration with what was typed, or throws if that is invalid. */
  write(config: Config, typed: string): Config;
}

/** Splits a list of subjects at spaces and commas. A subject among the `present` ones keeps its commas. */
export const subjectsIn = (typed: string, present: unknown[]): string[] =>
  typed
    .split(/,?\s+/)
    .flatMap((word) => (present.includes(word) ? word : word.split(",")))
    .filter(Boolean);

export function text(field: string, label: string, look: Look = {}): Setting {
  return {
    label,
    ...look,
    read: (config) => String(config[field] ?? ""),
    write: (config, typed) => ({ ...config, [field]: typed.trim() }),
  };
}

/** A number with a unit. An empty input stands for `none`. */
export function quantity(field: string, label: string, units: Units, none: number, look: Look = {}): Setting {
  return {
    label,
    placeholder: "no limit",
    ...look,
    read: (config) =>
      /^[1-9]\d*$/.test(String(config[field])) ? writeQuantity(config[field] as Int, units) : "",
    write: (config, typed) => ({ ...config, [field]: typed.trim() ? readQuantity(typed, units) : none }),
  };
}

export function metadata(key: string, label: string, look: Look): Setting {
  return {
    label,
    ...look,
    read: (config) => config.metadata?.[key] ?? "",
    write(config, typed) {
      const metadata = { ...config.metadata, [key]: typed.trim() };
      if (!typed.trim()) delete metadata[key];
      return { ...config, metadata };
    },
  };
}
