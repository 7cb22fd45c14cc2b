export function saved(text: unknown): string;
