// What the JavaScript drivers have in common: words come in, answers go out.
const lines = require('node:readline').createInterface({ input: process.stdin });

exports.judged = (product, setting) =>
  product === 42 && setting === '7min' ? 'same' : `wrong ${product} ${setting}`;

exports.serve = async (connect, words) => {
  let connection = await connect();
  console.log('ready');
  for await (const line of lines) {
    const word = line.trim();
    try {
      console.log(await words[word](connection));
      if (word === 'close') process.exit(0);
    } catch (error) {
      const code = /^[0-9A-Z]{5}$/.test(error.code) ? error.code : '-';
      console.log(`ended ${code} ${error.message}`);
      connection = await connect();
    }
  }
};
