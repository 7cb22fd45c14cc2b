export const saved = (text) => `Saved ${text}`;
